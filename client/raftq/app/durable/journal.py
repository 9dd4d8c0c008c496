"""Creates and connects the parts of one run of a durable task.

This is the only module that knows all parts. Each of them gets just those that it needs.
"""

import asyncio
from typing import Final, Protocol

from raftq.app.codecs.step_records import StepCodec
from raftq.app.durable.code_changes.added_signals import AddedSignals
from raftq.app.durable.code_changes.declared_patches import missing_code
from raftq.app.durable.code_changes.missing_classes import MissingClasses
from raftq.app.durable.code_changes.newer_code import NewerCode
from raftq.app.durable.code_changes.patches import Patches
from raftq.app.durable.code_changes.repeated_work import RepeatedWorkGuard
from raftq.app.durable.compat.old_nodes import OldNodesRecorder
from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.ending.dry_run_end import DryRunEnd
from raftq.app.durable.ending.escapes import Escapes
from raftq.app.durable.ending.final_stops import FinalStops
from raftq.app.durable.ending.return_checks import ReturnChecks
from raftq.app.durable.ending.run_end import RunEnd
from raftq.app.durable.failures.contexts import ExceptionContexts
from raftq.app.durable.failures.received import Failures
from raftq.app.durable.feeds.emitting import Emitter
from raftq.app.durable.feeds.run_feed import RunFeed
from raftq.app.durable.mistakes.sleep_races import SleepRaces
from raftq.app.durable.operations.children import Children
from raftq.app.durable.operations.error_guard import OperationErrorGuard
from raftq.app.durable.operations.interruptions import Interruptions
from raftq.app.durable.operations.joins import Joins
from raftq.app.durable.operations.opener import Opener
from raftq.app.durable.operations.performer import Performer
from raftq.app.durable.operations.replayer import RecordReplayer
from raftq.app.durable.operations.runner import OperationRunner
from raftq.app.durable.operations.signal_values import SignalValues
from raftq.app.durable.operations.signal_waits import SignalWaits
from raftq.app.durable.operations.spawn_matcher import SpawnMatcher
from raftq.app.durable.operations.spawns import Spawns
from raftq.app.durable.operations.step_retries import StepRetries
from raftq.app.durable.operations.steps import Steps
from raftq.app.durable.operations.suspender import Suspender
from raftq.app.durable.operations.waits import Waits
from raftq.app.durable.ordering import asyncio_order
from raftq.app.durable.ordering.cancellations import DeferredCancellations
from raftq.app.durable.ordering.stalls import Stalls
from raftq.app.durable.ordering.turns import Turns
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.recording.reader import StepReader
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.repair.dry_run import END_OF_DRY_RUN, Repair
from raftq.app.durable.repair.request import RepairRequest, pending_repair
from raftq.app.durable.run.attempt import DurableAttempt, LeasedRun
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.restart_advice import RestartAdvice
from raftq.app.durable.run.state import RunState
from raftq.app.errors import InvalidStep, Suspended
from raftq.app.errors.groups import drop_tracebacks
from raftq.app.tasks.patch_stages import PatchStages
from raftq.protocol.steps import StepList
from raftq.protocol.versions import Since


class DurableRun(LeasedRun, Protocol):
    """The part of the worker's `Run` that a task's `Context` needs."""

    _is_check: bool
    _journal: StepJournal | None

    def _note_lost_data(self, notice: str) -> None: ...


class StepJournal:
    """Owns the parts that record and replay the operations of one run of a task.

    The worker calls `start`, then the task's function, and then `end`. The threads of a task may
    share the journal.
    """

    def __init__(self, attempt: DurableAttempt) -> None:
        """Create the parts that hold the state of the run. They have no records until `start`."""
        restart_advice = RestartAdvice(attempt.task_id)
        codec = StepCodec(attempt.app._codecs, attempt.task_id.bytes)
        recorder_class = StepRecorder if attempt.nodes_store_failures else OldNodesRecorder

        self.attempt: Final = attempt
        self.state: Final = RunState(attempt, restart_advice)
        self.calls: Final = Calls(attempt)
        self.records: Final = LoadedRecords()
        self.cursor: Final = ReplayCursor(self.records)
        self._contexts: Final = ExceptionContexts()
        self.failures: Final = Failures(attempt.secrets, self._contexts)
        self.feed: Final = RunFeed(attempt, self.state)
        self.outbox: Final = RecordOutbox(
            self.failures, send_started_steps=attempt.send_started_steps
        )
        self._reader: Final = StepReader(attempt, self.state, codec)
        self.recorder: Final = recorder_class(
            attempt, self.state, self.failures, self.outbox, self.feed, codec, restart_advice
        )
        self.patches: Final = Patches(
            attempt, self.state, self.calls, self.records, self.cursor, self.outbox
        )
        self._repair: Final = Repair(attempt, self.state)
        self.children: Final = Children(attempt, self.state, codec)
        self._signal_values: Final = SignalValues(
            attempt, self.records, self.outbox, self._reader, restart_advice
        )
        self._sleep_races: Final = SleepRaces(attempt, self.state)
        self.blocking_driver: Final = StepDriver(attempt.app._access, attempt.control)
        self._async_drivers: Final[dict[asyncio.AbstractEventLoop, StepDriver]] = {}
        self._connect_operations()

    def _connect_operations(self) -> None:
        """Create what the task's `Context` calls. These parts have no state of their own."""
        attempt, state, calls = self.attempt, self.state, self.calls
        records, cursor, patches = self.records, self.cursor, self.patches
        failures, outbox, recorder = self.failures, self.outbox, self.recorder

        self.error_guard = OperationErrorGuard(attempt, state, failures, self._signal_values)
        self.emitter = Emitter(attempt, state, calls, self.feed)
        self.escapes = Escapes(attempt, failures, self._contexts, outbox)
        self.repeated_work = RepeatedWorkGuard(attempt, state, records, cursor, patches)
        self.added_signals = AddedSignals(
            attempt, state, calls, records, cursor, patches, self._reader, recorder
        )
        runner = self._new_runner()
        suspender = Suspender(
            attempt, state, calls, records, failures, outbox, self._reader, recorder
        )
        retries = StepRetries(attempt, state, records, failures, outbox, recorder, suspender)
        matcher = SpawnMatcher(attempt, state, records)

        self.steps = Steps(
            attempt, state, calls, records, cursor, self.feed, outbox, recorder, retries, runner
        )
        self.spawns = Spawns(attempt, state, cursor, self.children, recorder, matcher, runner)
        self.waits = Waits(
            attempt,
            state,
            calls,
            cursor,
            self._contexts,
            self._sleep_races,
            self.added_signals,
            suspender,
            runner,
        )
        self.signal_waits = SignalWaits(
            attempt, state, calls, self._signal_values, self.added_signals, self.waits
        )
        self.joins = Joins(attempt, state, cursor, self.children, self.waits, self.signal_waits)

    def _new_runner(self) -> OperationRunner:
        """Create the path that all operations share."""
        attempt, state, calls = self.attempt, self.state, self.calls
        records, cursor, patches, repair = self.records, self.cursor, self.patches, self._repair
        failures, feed, outbox, recorder = self.failures, self.feed, self.outbox, self.recorder
        repeated_work = self.repeated_work
        return OperationRunner(
            calls,
            failures,
            self._sleep_races,
            Opener(
                attempt, state, calls, records, cursor, failures, feed, recorder, patches, repair
            ),
            RecordReplayer(attempt, state, cursor, failures, outbox, patches),
            Performer(
                attempt,
                state,
                calls,
                cursor,
                failures,
                feed,
                outbox,
                recorder,
                repeated_work,
                repair,
            ),
            Interruptions(attempt, state, cursor, failures, outbox),
        )

    # ------------------------------------------------------------ the start of a run

    async def start(self, run: LeasedRun, version: int, stages: PatchStages) -> None:
        """Load what earlier runs have stored, before the task's function is called.

        Args:
            version: The `version=` of an `@app.durable`, or 0 for an `@app.task`.
            stages: The patches that the task's code declares.
        """
        self.attempt.set_version(version)
        self.attempt.function_thread_or_task = run._caller
        self.attempt.restart_clock()
        if self.attempt.is_strict:
            self._prepare_strict_task()
        if run.has_steps or run._feed_position:
            await self._load_earlier_runs(run, version)
        if stages:
            self.patches.use_declared_patches(stages)
        if run.has_steps:
            self._raise_if_code_lacks_needed_patch(stages)

    def _prepare_strict_task(self) -> None:
        """Check that the nodes support `@app.durable`, and make `asyncio.wait` deterministic."""
        self.state.require_nodes_since(Since.STEP_FAILURES, "@app.durable")
        if self.attempt.is_async:
            asyncio_order.install()

    async def _load_earlier_runs(self, run: LeasedRun, declared_version: int) -> None:
        """Read the records and the feed of the task's earlier runs, and prepare their replay."""
        if run.has_steps:
            await self._load_records(declared_version)
        await self.feed.load(self._function_driver(), self.records, run._feed_position)
        self._discard_drivers_used_for_loading()
        if run.has_steps:
            # This differs from the declared version if `@app.durable` was rolled back to
            # `@app.task`: the task then keeps replaying as an `@app.durable`.
            self.attempt.set_version(self.records.replay_version)
        self.attempt.restart_clock()  # The time for loading is not part of the function's run.

    def _discard_drivers_used_for_loading(self) -> None:
        """Make the task's first async operation create a new driver, which knows the records.

        An async driver plans the order of the replay when it is created. The driver that has read
        the records was created before them, so its plan is empty.
        """
        self._async_drivers.clear()

    async def _load_records(self, version: int) -> None:
        """Read the task's records, and pass to each part what it needs of them."""
        stored = await self._reader.read_records(self._function_driver())
        self.recorder.load(stored)
        # `raftq task repair` sends its request as a signal, which `raftq replay` must not act on.
        if stored.signals and not self.attempt.is_deployment_check:
            stored = await self._start_repair_if_requested(stored)
        self.records.load(stored, version)
        self.cursor.reset_to_loaded_records()
        self.patches.reset()
        self.outbox.load(self.records)
        self.failures.load(stored.failures)
        self.children.load(stored.children)

    async def _start_repair_if_requested(self, stored: StepList) -> StepList:
        """Make this a dry run if `raftq task repair` is pending, and return the records to replay.

        In a repair's second dry run, those records show the failed steps as still running.

        Raises:
            InvalidStep: A repair is pending, but the task is not an `@app.durable`.
        """
        progress = await pending_repair(stored, self._reader, self._function_driver())
        if progress is None:
            return stored
        request = RepairRequest(progress, stored, self.attempt.version, self.outbox)
        self.feed.is_dry_run = True
        self._repair.start(request)
        return request.records_with_failures_hidden()

    def _raise_if_code_lacks_needed_patch(self, stages: PatchStages) -> None:
        """Raise InvalidStep if this code lacks a branch of `run.patched` that the task has taken.

        The error keeps the task's function from being called, but the task does not die. `end`
        finds `needed_code_description`, and suspends the task until a worker has that code.
        """
        if missing := missing_code(self.records, stages):
            self.state.needed_code_description = missing.needed_code_description
            self._repair.postpone_if_pending()  # A repair's dry runs need the missing branch too.
            self.state.keep_first_divergence(missing.reason)
            self.state.raise_fatal(InvalidStep(missing.reason))

    # ------------------------------------------------------------ drivers

    def async_driver(self) -> StepDriver:
        """Return the driver of async operations on the running loop, and create it on first use."""
        loop = asyncio.get_running_loop()
        if (driver := self._async_drivers.get(loop)) is None:
            asyncio_order.install()
            driver = StepDriver(self.attempt.app._access, self.attempt.control, self._new_turns())
            self._async_drivers[loop] = driver
        return driver

    def _new_turns(self) -> Turns:
        """Create the scheduler of the async operations on the running loop."""
        attempt, state = self.attempt, self.state
        stalls = Stalls(state, self.records, self.cursor, is_strict=attempt.is_strict)
        deferred = DeferredCancellations(attempt, state, self.records)
        return Turns(attempt, state, self.calls, self.failures, stalls, deferred, self._sleep_races)

    def _function_driver(self) -> StepDriver:
        """Return the driver that suits the task's function: async for an `async def`."""
        return self.async_driver() if self.attempt.is_async else self.blocking_driver

    # ------------------------------------------------------------ the end of a run

    async def end(self, run: LeasedRun, error: BaseException | None) -> bool:
        """End the run. Return True if it was stopped, so that the function's outcome is ignored.

        For example, a task that sleeps is suspended instead of acked or failed. The worker calls
        this inside the hooks' contexts, so that they see a suspension as a normal exit.

        Args:
            error: What the function has raised, if anything.

        Raises:
            Exception: The error that stopped the run, such as a codec's failure, or a fatal error
                of raftq's own, such as a divergence, that the function has caught.
        """
        if self._repair.is_dry_run:
            was_cancelled_only_by_dry_run = self._repair.uncancel_function()
            if was_cancelled_only_by_dry_run:  # That is how a dry run ends, and not a failure.
                error = Suspended(END_OF_DRY_RUN.reason)
        return await self._new_run_end(run).end(error)

    def _new_run_end(self, run: LeasedRun) -> RunEnd:
        """Create the parts that end the run."""
        attempt, state, calls, recorder = self.attempt, self.state, self.calls, self.recorder
        records, cursor, outbox, escapes = self.records, self.cursor, self.outbox, self.escapes
        final_stops = FinalStops(
            attempt,
            state,
            MissingClasses(attempt, state, cursor, self.failures, self._contexts, outbox, recorder),
            NewerCode(attempt, state, calls, records, cursor, self.patches, outbox, recorder),
        )
        dry_run = None
        if (repair := self._repair).is_dry_run:
            dry_run = DryRunEnd(
                repair, attempt, state, records, cursor, recorder, escapes, final_stops
            )
        return RunEnd(
            run,
            self._function_driver(),
            attempt,
            state,
            calls,
            recorder,
            self._signal_values,
            self.repeated_work,
            escapes,
            final_stops,
            ReturnChecks(attempt, state, calls, records, cursor, self.feed, self.repeated_work),
            dry_run,
        )

    def release(self) -> None:
        """Break the cycles through the task's frames and context, once its outcome is formatted."""
        stop_error = self.state.stop.error if self.state.stop else None
        drop_tracebacks(
            [self.state.fatal_error, stop_error, *self._signal_values.errors_by_wait_name.values()]
        )
        self.failures.drop_frames()
        self.attempt.context = None
        self._repair.release()
