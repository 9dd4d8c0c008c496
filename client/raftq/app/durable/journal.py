"""The parts of a run of a durable task. Each part owns its state, and `rules.py` combines them."""

import asyncio
from collections.abc import Callable
from typing import Final, Protocol
from uuid import uuid5

from raftq.app.durable import asyncio_order
from raftq.app.durable.attempt import DurableAttempt, LeasedRun
from raftq.app.durable.calls import Calls
from raftq.app.durable.children import Children
from raftq.app.durable.declared_patches import DeclaredPatches, missing_code
from raftq.app.durable.drivers import StepDriver
from raftq.app.durable.failures import Failures
from raftq.app.durable.feed import RunFeed
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.patch_trials import UndeclaredPatches
from raftq.app.durable.patches import Patches
from raftq.app.durable.recorder import StepRecorder
from raftq.app.durable.repair import Repair, read_request
from raftq.app.durable.replay import Replay
from raftq.app.durable.signals import Signals
from raftq.app.durable.state import RunState
from raftq.app.durable.turns import Turns
from raftq.app.errors import InvalidStep
from raftq.app.errors.groups import drop_tracebacks
from raftq.app.tasks.patch_stages import PatchStages
from raftq.protocol.options import NewTask
from raftq.protocol.steps import StepList
from raftq.protocol.versions import Since


class DurableRun(LeasedRun, Protocol):
    """The part of a `Run` that steps need."""

    follow_ups: list[tuple[str, NewTask]]
    has_steps: bool
    has_new_steps: bool
    _feed_position: int
    _is_check: bool
    _is_final: bool
    _journal: StepJournal | None

    def _note_lost_data(self, notice: str) -> None: ...


class StepJournal:
    """The threads of a task may share it."""

    def __init__(self, attempt: DurableAttempt) -> None:
        self.attempt: Final = attempt
        self.state: Final = RunState(attempt)
        self.calls: Final = Calls(attempt)
        self.failures: Final = Failures(attempt.secrets)
        self.feed: Final = RunFeed(attempt, self.state)
        self.recorder: Final = StepRecorder(attempt, self.state, self.failures, self.feed)
        self.children: Final = Children(attempt, self.state, self.recorder.codec)
        self.signals: Final = Signals(attempt, self.recorder)
        self.replay = Replay(StepList(attempt.task_id.bytes), 0)
        self.patches: Patches = UndeclaredPatches(attempt, self.recorder, self.replay)
        self.repair: Repair | None = None
        """Present if this is a dry run that checks an operator's repair."""
        self.observer: Callable[[DurableOperation], None] | None = None
        """For `raftq replay`. It is called before an operation begins or returns its record."""
        self.blocking: Final = StepDriver(attempt.app._access, attempt.control)
        self._async_drivers: Final[dict[asyncio.AbstractEventLoop, StepDriver]] = {}

    async def start(self, run: DurableRun, version: int, stages: PatchStages) -> None:
        """Read what earlier runs have recorded. `version` is 0 unless the task is strict."""
        self.attempt.begin(version, run._caller)
        if version:
            self.state.require_nodes_since(Since.STEP_FAILURES, "@app.durable")
            if isinstance(self.attempt.caller, asyncio.Task):
                asyncio_order.install()
        if run.has_steps:
            recorded = await self.recorder.read(self.callers_driver())
            if recorded.signals and self.observer is None:
                recorded = await self._start_any_repair(recorded)
            self.replay = Replay(recorded, version)
            self.patches = UndeclaredPatches(self.attempt, self.recorder, self.replay)
            version = self.replay.version
            self.recorder.continue_after(self.replay)
            self.failures.load(recorded.failures)
            self.signals.load(recorded.signals, self.replay)
            self.children.load(recorded.children)
        if run.has_steps or run._feed_position:
            await self.feed.load(self.callers_driver(), self.replay, run._feed_position)
            self._async_drivers.clear()  # Their turns are for an empty journal.
            self.attempt.begin(version, run._caller)  # The time for reading does not count.
        if stages:
            self.patches = DeclaredPatches(
                self.attempt, self.recorder, self.replay, self.state, stages
            )
        if run.has_steps and (missing := missing_code(self.replay, stages)):
            self.patches.needed = missing.code  # The task waits for it; see `other_releases.py`.
            self.repair = None  # Its request stays pending for that code.
            self.state.note_divergence(missing.reason)
            self.state.end_strict_task(InvalidStep(missing.reason))

    async def _start_any_repair(self, recorded: StepList) -> StepList:
        """Make this a dry run if a repair is pending, and return the records to replay."""
        progress = await read_request(recorded, self.recorder, self.callers_driver())
        if progress is None:
            return recorded
        self.repair = Repair(progress, recorded, self.attempt, self.state, self.recorder)
        self.feed.is_muted = True
        self.repair.require_strict_task()
        return self.repair.records

    def release(self) -> None:
        """Drop the references to the task's frames, once its outcome has been formatted."""
        stop_error = self.state.stop.error if self.state.stop else None
        drop_tracebacks([self.state.fatal, stop_error, *self.signals.raised.values()])
        self.failures.release()
        self.attempt.context = self.repair = None

    def callers_driver(self) -> StepDriver:
        is_async = isinstance(self.attempt.caller, asyncio.Task)
        return self.async_driver() if is_async else self.blocking

    def async_driver(self) -> StepDriver:
        """Return the driver of async operations on the running loop, and create it on first use."""
        loop, attempt = asyncio.get_running_loop(), self.attempt
        if (driver := self._async_drivers.get(loop)) is None:
            asyncio_order.install()
            turns = Turns(attempt, self.state, self.calls, self.replay, self.failures)
            driver = StepDriver(attempt.app._access, attempt.control, turns)
            self._async_drivers[loop] = driver
        return driver

    def idempotency_key(self, step: DurableOperation) -> str:
        name = step.note.formerly or step.name
        return str(uuid5(self.attempt.task_id, f"{self.replay.restarts}:{name}"))
