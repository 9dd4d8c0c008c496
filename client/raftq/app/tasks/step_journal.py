"""The steps of one run of a durable task: which are recorded, which are running, and how it ends.

A task runs from the top after every suspension, failure or crash. A step that is in the journal
returns its recorded value. A wait that is not in the journal *stops* the run: `Suspended` unwinds
the function, and the worker then settles the lease with `stop.suspension`. Stopping is permanent,
so code that swallows the exception can neither run another step nor complete the task.
"""

import asyncio
import logging
import re
from collections.abc import Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final, NoReturn, Protocol
from uuid import UUID, uuid5

from raftq.app.errors import InvalidStep, Suspended
from raftq.app.errors.groups import leaves
from raftq.app.jobs.run_control import RunControl
from raftq.app.serialization.secrets import SecretMask
from raftq.app.tasks.drafts import Producer, in_parts
from raftq.app.tasks.step_requests import Request, asend, send
from raftq.client.methods.base import is_unknown_call
from raftq.protocol import limits
from raftq.protocol.commands import SuspendItem
from raftq.protocol.errors import Conflict, LeaseLost, RequestError, UnknownTask
from raftq.protocol.fields import TASK_NAME_PATTERN
from raftq.protocol.options import NewTask
from raftq.protocol.steps import ChildOutcome, Recorded, RecordedStep, StepKind, StepList
from raftq.protocol.wire.envelope import HIDDEN

_log: Final = logging.getLogger(__name__)
_NAME: Final = re.compile(TASK_NAME_PATTERN)
_QUIET_ITERATIONS: Final = 20
"""For how many event-loop iterations no step must run before a wait stops the run. That lets
sibling coroutines reach their next step, even through nested `gather` calls and task groups."""
_POLL_SECONDS: Final = 0.005
OLD_NODES: Final = "the cluster's nodes are too old for durable steps: upgrade them, then retry"


class DurableRun(Protocol):
    """The part of a `Run` that steps need."""

    task_id: bytes
    token: int
    has_steps: bool
    has_new_steps: bool
    journal: "StepJournal | None"


@dataclass(frozen=True, slots=True)
class Stop:
    """Why a run must not continue. Without a suspension, it no longer holds the lease."""

    reason: str
    suspension: SuspendItem | None = None


@dataclass(slots=True, eq=False)
class RunningStep:
    """A step whose function is running, with the follow-ups that the function has registered."""

    journal: "StepJournal"
    name: str
    follow_ups: list[tuple[str, NewTask]] = field(default_factory=lambda: [])

    @property
    def idempotency_key(self) -> str:
        return str(uuid5(self.journal.task_id, f"{self.journal.restarts}:{self.name}"))


running_step: Final[ContextVar[RunningStep | None]] = ContextVar("raftq_step", default=None)


class StepJournal:
    """The steps of one run. Threads may share it: it changes only by single dict operations."""

    def __init__(
        self,
        attempt: DurableRun,
        app: Producer,
        control: RunControl,
        name: str,
        secrets: SecretMask,
    ) -> None:
        self.app: Final = app
        self.task_name: Final = name
        self.secrets: Final = secrets
        self.task_id: Final = UUID(bytes=attempt.task_id)
        self.token: Final = attempt.token
        self._control = control
        self._recorded: dict[str, RecordedStep] = {}
        self._claims: dict[str, object] = {}
        """The names that this run has used."""
        self._running: dict[str, RunningStep] = {}
        self._waits: list[SuspendItem] = []
        """The waits of concurrent coroutines. The cluster holds one at a time, the first one."""
        self._started = 0
        self._is_closed = False
        self.spawned: Final[set[UUID]] = set()
        """The ids of the children that `spawn` has returned in this attempt."""
        self.children: Mapping[bytes, ChildOutcome] = {}
        self.joined: Final[set[bytes]] = set()
        """The ids of the tasks whose outcomes a `join` of this run has already read."""
        self.wait_numbers: dict[str, int] = {}
        """By the names of some signals, the number of this run's latest wait for them."""
        self.restarts = 0
        self.has_new_steps = False
        self.stops_after_step = False
        """Set by a test, to simulate a worker that dies as soon as it has recorded a step."""
        self.stop: Stop | None = None

    # ------------------------------------------------------------ the start and end of a run

    def load(self) -> None:
        """Read the steps that earlier runs have recorded."""
        try:
            self._fill(send(self.app.access, self._control, lambda c: c.steps(self.task_id)))
        except (LeaseLost, UnknownTask) as error:
            self._stop(Stop(error.message))

    async def aload(self) -> None:
        try:
            self._fill(await asend(self.app.access, self._control, lambda c: c.steps(self.task_id)))
        except (LeaseLost, UnknownTask) as error:
            self._stop(Stop(error.message))

    def _fill(self, found: StepList) -> None:
        if not (found.steps or found.restarts):  # The cluster drops the steps of a finished task.
            raise LeaseLost("the task has finished since it was leased")
        self._recorded = {each.name: each for each in found.steps}
        self.children = {each.id: each for each in found.children}
        self.restarts = found.restarts

    def close(self) -> None:
        """Reject new steps, which could only come from code that outlives the task's function."""
        self._is_closed = True

    async def finish_running_steps(self) -> None:
        """Close, and let running steps be recorded, such as the siblings of one that failed."""
        self.close()
        while self._running:
            await asyncio.sleep(_POLL_SECONDS)

    def absorbs(self, error: BaseException | None) -> bool:
        """Return whether `stop` is the outcome of a function that raised `error`, or returned."""
        if self.stop is None:
            return False
        if error is not None and _is_interrupt(error):
            return False
        if self.stop.suspension is not None and not _is_only_suspended(error):
            fields = {
                "task_name": self.task_name,
                "task_id": str(self.task_id),
                "step": self.stop.suspension.name,
                "ended_with": "a result" if error is None else type(error).__qualname__,
                "advice": "let raftq.Suspended propagate; the task is suspended anyway",
            }
            _log.warning("suspension_swallowed", extra=fields)
        return True

    # ------------------------------------------------------------ names

    def is_used(self, name: str) -> bool:
        return name in self._claims

    def claim(self, name: str, *kinds: StepKind) -> RecordedStep | None:
        """Reserve a checked name for this run, and return its step if it is recorded."""
        self._check_may_continue()
        claim = object()
        if self._claims.setdefault(name, claim) is not claim:
            masked = " after secrets are masked" if self.secrets and HIDDEN in name else ""
            raise InvalidStep(
                f"the step name {name!r} is used twice in one run{masked}; give each step its own "
                "name, for example with the loop's counter in it"
            )
        found = self._recorded.get(name)
        if found is not None and found.kind not in kinds:
            raise InvalidStep(
                f"step {name!r} was recorded as another kind of step ({found.kind}); give the new "
                "step a new name"
            )
        if found is None and len(self._recorded) >= limits.STEPS_MAX:
            raise InvalidStep(
                f"step {name!r} was not run, because a task can have {limits.STEPS_MAX} steps: "
                "continue in a follow-up task"
            )
        return found

    def checked_name(self, name: object, what: str = "step") -> str:
        if not isinstance(name, str) or not _NAME.match(name):
            raise InvalidStep(
                f"invalid {what} name {name!r}: expected a string of 1 to 128 characters without "
                "control characters"
            )
        return self.secrets.text(name) if what == "step" else name

    def _check_may_continue(self) -> None:
        if self.stop is not None:
            raise Suspended(self.stop.reason)
        if self._is_closed:
            raise Suspended("the task's function has already ended")
        if self._control.is_lost:
            self._stop(Stop("the lease was lost"))

    def _stop(self, stop: Stop) -> NoReturn:
        self.stop = self.stop or stop
        raise Suspended(self.stop.reason) from None

    # ------------------------------------------------------------ running and recording a step

    def begin(self, name: str) -> RunningStep:
        self._started += 1
        step = self._running[name] = RunningStep(self, name)
        return step

    def end(self, name: str) -> None:
        """End a step or a wait. If it was not recorded, the task may try it again in this run."""
        self._running.pop(name, None)
        if name not in self._recorded:
            self._claims.pop(name, None)

    def record(self, step: RunningStep, value: bytes) -> bytes:
        """Record a step with its follow-ups, and return the value that the cluster has for it."""
        request = self._checkpoint(step, value)
        try:
            return self._on_recorded(send(self.app.access, self._control, request))
        except RequestError as error:
            self._on_rejected(step, error)

    async def arecord(self, step: RunningStep, value: bytes) -> bytes:
        request = self._checkpoint(step, value)
        try:
            return self._on_recorded(await asend(self.app.access, self._control, request))
        except RequestError as error:
            self._on_rejected(step, error)

    def _checkpoint(self, step: RunningStep, value: bytes) -> Request[Recorded]:
        if len(value) > limits.STEP_BYTES_MAX:
            raise InvalidStep(
                f"the value of step {step.name!r} takes {len(value)} bytes, and a task's steps "
                f"may take {limits.STEP_BYTES_MAX}: store it elsewhere and return a reference"
            )
        if len(step.follow_ups) > limits.FOLLOW_UPS_MAX:
            raise InvalidStep(
                f"step {step.name!r} starts {len(step.follow_ups)} tasks, and the limit is "
                f"{limits.FOLLOW_UPS_MAX}: start them in several steps"
            )
        children = in_parts(step.follow_ups) if step.follow_ups else ()
        return lambda client: client.checkpoint(self.token, step.name, value, children=children)

    def _on_recorded(self, reply: Recorded) -> bytes:
        self._recorded[reply.step.name] = reply.step
        self.has_new_steps = True
        if self.stops_after_step:
            self._stop(Stop(f"the test killed the worker after step {reply.step.name!r}"))
        return reply.step.value

    def _on_rejected(self, step: RunningStep, error: RequestError) -> NoReturn:
        if isinstance(error, LeaseLost):
            self._stop(Stop(error.message))
        if isinstance(error, Conflict):
            raise error  # A child's unique key is taken, which may change.
        reason = OLD_NODES if is_unknown_call(error) else error.message
        raise InvalidStep(f"step {step.name!r} was not recorded: {reason}") from None

    # ------------------------------------------------------------ waiting

    def check_may_wait(self) -> None:
        step = running_step.get()
        if step is not None and step.journal is self:
            raise InvalidStep(
                f"a task cannot sleep or wait inside step {step.name!r}, whose function would run "
                "again; wait between two steps"
            )

    def suspend(self, item: SuspendItem) -> NoReturn:
        """Stop the run until a wait has ended."""
        if running := list(self._running):
            self.end(item.name)
            raise InvalidStep(
                f"a task cannot sleep or wait while step {running[0]!r} is running; let it finish "
                "first, or use the async methods, which wait for it"
            )
        self._stop_at(item)

    def _stop_at(self, item: SuspendItem) -> NoReturn:
        self._stop(Stop(f"the task is suspended at {item.name!r}", item))

    async def asuspend(self, item: SuspendItem) -> NoReturn:
        """Stop the run once the task's other coroutines have no more steps to run.

        Stopping at once would discard their work, and one of their steps may be the very request
        that this wait expects an answer to.
        """
        self._waits.append(item)
        try:
            quiet, started = 0, self._started
            while quiet < _QUIET_ITERATIONS and self.stop is None:
                await asyncio.sleep(_POLL_SECONDS if self._running else 0)
                quiet = 0 if self._running or started != self._started else quiet + 1
                started = self._started
        except BaseException:
            self._waits.remove(item)
            self.end(item.name)
            raise
        self._check_may_continue()
        self._stop_at(self._waits[0])


def _is_only_suspended(error: BaseException | None) -> bool:
    return error is not None and all(isinstance(each, Suspended) for each in leaves(error))


def _is_interrupt(error: BaseException) -> bool:
    """Return whether the worker or the user stopped the function, for example at its time limit."""
    return not all(isinstance(each, Exception | Suspended) for each in leaves(error))
