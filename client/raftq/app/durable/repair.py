"""Checks an operator's request to run only the failed steps of a dead task again.

A failure is withdrawn only if the task makes all of its calls without it. Two dry runs show that.
Each one stops before any new operation begins, and requeues the task:

1. The *survey* replays the records as they are. It collects the task's calls, including those that
   a crash has left without a record, and chooses the failures to withdraw.
2. The *check* replays them as if those steps were still running. A call that is now missing, such
   as a refund, depended on a failure, so the repair is rejected. It hides the concurrent failures
   together, because any one of them may be enough to cause that call.

After a successful check, the task is in the state of one whose worker died in these steps.
"""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Any, Final, NoReturn
from zlib import crc32

from msgspec import structs

from raftq.app.durable import notes
from raftq.app.durable.attempt import DurableAttempt
from raftq.app.durable.drivers import StepDriver
from raftq.app.durable.failures import StepFailure
from raftq.app.durable.notes import RepairProgress
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.recorder import StepRecorder
from raftq.app.durable.replay import Replay
from raftq.app.durable.state import RunState, Stop
from raftq.app.errors import InvalidStep, Suspended
from raftq.protocol.repairs import NOT_REPAIRED, is_request_for
from raftq.protocol.steps import REPAIR_SIGNAL, FailedStep, RecordedStep, StepKind, StepList

_DRY_RUN: Final = Stop("the task was replayed to check its repair")
_UNWIND_SECONDS: Final = 1.0
"""After this time, a function that has not noticed the end of its dry run is cancelled."""
_NAMES_SHOWN_MAX: Final = 3


async def read_request(
    recorded: StepList, recorder: StepRecorder, driver: StepDriver
) -> RepairProgress | None:
    """Return how far the repair of these records has got, or None if none is pending."""
    signal = next((x for x in reversed(recorded.signals) if x.name == REPAIR_SIGNAL), None)
    if signal is None:
        return None
    carrier = next((failure for failure in recorded.failures if failure.is_replayed), None)
    step = await recorder.decoded(driver, RecordedStep("", StepKind.SIGNAL, 0, signal.value))
    if carrier is None or not is_request_for(step.value, recorded):
        return None
    if await recorder.read_last_failure_ms(driver) > signal.at_ms:
        return None  # An older worker has ignored it, and the operator may have acted since.
    progress = notes.decode(carrier.note).repair
    if progress is None or progress.request != step.value:
        return RepairProgress(step.value)
    return progress if progress.hidden else None


class Repair:
    """One dry run. The progress is stored in the note of the task's first replayed failure."""

    def __init__(
        self,
        progress: RepairProgress,
        recorded: StepList,
        attempt: DurableAttempt,
        state: RunState,
        recorder: StepRecorder,
    ) -> None:
        self._progress: Final = progress
        self._attempt: Final = attempt
        self._state: Final = state
        self._recorder: Final = recorder
        self._carrier: Final = next(x for x in recorded.failures if x.is_replayed)
        self.is_survey: Final = not progress.hidden
        positions = set(progress.hidden)
        self._hidden: Final = [x for x in recorded.failures if x.position in positions]
        self._last_position: Final = Replay(recorded, attempt.version).last_position
        failures = [self._hide(x) if x.position in positions else x for x in recorded.failures]
        self.records: Final = structs.replace(recorded, failures=failures)
        """What this run replays."""
        self._last_call_of_name: Final[dict[str, DurableOperation]] = {}
        self._last_call_of_branch: Final[dict[asyncio.Task[Any] | None, DurableOperation]] = {}
        self._open_at_end: set[str] = set()
        self._cancelled_function: asyncio.Task[Any] | None = None
        self.has_timed_out = False
        """Whether an `asyncio.wait` has timed out. The task may treat that like a failure."""

    def _hide(self, failure: FailedStep) -> FailedStep:
        note = structs.replace(notes.decode(failure.note), repaired_at=self._last_position)
        return structs.replace(failure, is_replayed=False, note=notes.encode(note))

    def require_strict_task(self) -> None:
        """An `@app.task` may have effects outside of steps, which each dry run would repeat."""
        if not self._attempt.is_strict:
            advice = "declare it with @app.durable, deploy that, and repair it again"
            self._state.end_strict_task(InvalidStep(f"{NOT_REPAIRED}: {advice}"))

    def note_call(self, operation: DurableOperation) -> None:
        self._last_call_of_name[operation.name] = operation
        self._last_call_of_branch[operation.task] = operation

    def halt(self, open_operations: Iterable[DurableOperation]) -> NoReturn:
        """End the dry run, because no record is left to return, and a new operation would begin."""
        self._open_at_end = {x.name for x in open_operations if x.record is None}
        function: Any = self._attempt.caller
        if isinstance(self._attempt.caller, asyncio.Task):
            asyncio.get_running_loop().call_later(_UNWIND_SECONDS, self._cancel, function)
        self._state.halt(_DRY_RUN)

    def _cancel(self, function: asyncio.Task[Any]) -> None:
        """`Suspended` does not reach a function that awaits its branches through a queue."""
        if not self._state.is_closed and function.cancel():
            self._cancelled_function = function

    def without_own_cancellation(self, error: BaseException | None) -> BaseException | None:
        """Return what the function has raised, or `Suspended` if this class has cancelled it."""
        if self._cancelled_function and self._cancelled_function.uncancel() == 0:
            return Suspended(_DRY_RUN.reason)
        return error

    # ------------------------------------------------------------ after the function has ended

    @property
    def is_conclusive(self) -> bool:
        """If not, the run ends like any other, for example by leaving the task to newer code."""
        is_survey_broken = self.is_survey and self._state.fatal is not None
        return self._state.stop in (None, _DRY_RUN) and not is_survey_broken

    def finish_survey(self, fatal: Sequence[StepFailure], others: Sequence[StepFailure]) -> None:
        """Choose what to withdraw: the failures that ended the task, and `others` of its branches.

        A step that was called before the fatal ones stays failed, because the task has continued
        without it, and may have replaced it.
        """
        fatal = [*filter(self._may_withdraw, fatal)]
        others = [
            failure
            for failure in dict.fromkeys(others)
            if self._may_withdraw(failure) and failure not in fatal
            if failure.operation is self._last_call_of_branch[failure.task]
        ]
        since = min([failure.note.after for failure in fatal or others[-1:]], default=0)
        progress = RepairProgress(
            self._progress.request,
            hidden=_positions([*fatal, *(x for x in others if x.stored.position > since)]),
            withdrawn=_positions([*fatal, *(x for x in others if x.note.after >= since)]),
            can_continue=bool(self._open_at_end),
            calls=list(map(_digest, self._last_call_of_name)),
        )
        if progress.withdrawn:
            self._store(progress)
            self._state.request_stop(_DRY_RUN)
        else:
            self.reject("no recorded failure has ended it", can_continue=progress.can_continue)

    def _may_withdraw(self, failure: StepFailure) -> bool:
        """A step that the task has called again keeps its earlier failures."""
        call = failure.operation
        return call.record is not None and call is self._last_call_of_name[call.name]

    def finish_check(self, replay: Replay) -> None:
        """Withdraw the failures if no call depends on them, or else reject the repair."""
        state, objection = self._state, self._objection(replay)
        state.fatal = state.divergence = None  # These records were made up.
        if objection is not None:
            self.reject(objection, can_continue=self._progress.can_continue)
            return
        withdrawn = set(self._progress.withdrawn)
        for failure in self._hidden:
            if failure.position in withdrawn:
                self._recorder.forget(
                    failure, has_dependents=False, repaired_at=self._last_position
                )

    def _objection(self, replay: Replay) -> str | None:
        """Return why the failures must stay, or None if the task has made all of its calls."""
        names = [failure.name for failure in self._hidden]
        later = [
            record
            for record in (*replay.records, *replay.tries)  # A try may have had its effect too.
            if record.position > self._hidden[0].position and record.name not in names
        ]
        missing = [x.name for x in later if not (x.is_called or x.is_optional or x.note.is_loose)]
        cause = f"the failure of {_listed(names)}"
        if missing:
            return f"{_listed(missing)} waited for {cause}, and may have acted on it"
        # A failure is recorded only when another operation begins, so there must have been one.
        has_no_other_call = not later and len(self._open_at_end) == 1
        called = set(map(_digest, self._last_call_of_name))
        if has_no_other_call or not called.issuperset(self._progress.calls):
            return f"an unrecorded step waited for {cause}, and may have acted on it"
        if replay.unreached or not self._open_at_end.issuperset(names):
            how = f" ({self._state.divergence})" if self._state.divergence else ""
            return f"it has acted on {cause}, and may have undone work{how}"
        if self.has_timed_out:
            return f"a timeout of asyncio.wait can hide a step that has acted on {cause}"
        return None

    def reject(self, reason: str, *, can_continue: bool = False) -> None:
        task_id = self._attempt.task_id
        advice = (
            f"`raftq task show {task_id}` lists the work that is done, so do only the rest in a "
            "new task"
        )
        if can_continue:
            advice = f"`raftq task retry {task_id}` continues it with its unfinished steps"
        self._state.stop = None
        self._state.fatal = InvalidStep(f"{NOT_REPAIRED}: {reason}. {advice}")
        self.close_request()

    def close_request(self) -> None:
        """Keep a later ordinary retry from continuing the repair."""
        self._store(RepairProgress(self._progress.request))

    def _store(self, progress: RepairProgress) -> None:
        note = structs.replace(notes.decode(self._carrier.note), repair=progress)
        self._recorder.replace_note(self._carrier, note)


def _positions(failures: Sequence[StepFailure]) -> list[int]:
    """Include the tries of a step with `max_attempts`, so that it gets all of them again."""
    tries = [record.position for failure in failures for record in failure.operation.tries]
    return tries + [failure.stored.position for failure in failures]


def _digest(name: str) -> int:
    return crc32(name.encode())


def _listed(names: Sequence[str]) -> str:
    distinct = list(dict.fromkeys(names))
    more = len(distinct) - _NAMES_SHOWN_MAX
    return ", ".join(map(repr, distinct[:_NAMES_SHOWN_MAX])) + f" and {more} more" * (more > 0)
