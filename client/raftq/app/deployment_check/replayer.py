"""Replays copies of tasks up to their first new operation, each with a deadline.

An operation (a step or a wait) is *new* if it has no record. A *strict* task is declared durable,
so it has effects only in steps. The report states what a worker with this code would do.
"""

import asyncio
import math
import threading
from asyncio import run_coroutine_threadsafe
from collections import Counter
from collections.abc import Generator
from dataclasses import dataclass, field
from typing import Any, Final, NoReturn, cast

import msgspec
from msgspec.structs import replace

from raftq.app.deployment_check import patch_checks
from raftq.app.deployment_check.records import Sandbox, TaskRecords, possible_endings
from raftq.app.durable.drivers import step_calls
from raftq.app.durable.run.divergence import diverge_if_records_skipped
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.errors import Suspended, UnknownTaskName, UnreadableResult
from raftq.app.errors.frozen import contextmanager
from raftq.app.errors.groups import leaves
from raftq.app.errors.remote_error import headline
from raftq.app.execution.app_attempts import with_results
from raftq.app.execution.interrupting import TASK_CALLERS, interrupt_run
from raftq.app.execution.outcomes import Interrupted, RunStopped
from raftq.app.execution.run import Run
from raftq.app.jobs.connections import current_diversion
from raftq.app.jobs.helper_calls import Call
from raftq.app.serialization import envelope
from raftq.app.serialization.secrets import is_secret
from raftq.app.tasks.flows import WHEN_FAILED
from raftq.app.tasks.patch_stages import PatchStage
from raftq.app.tasks.stored_arguments import unknown_fields
from raftq.app.tasks.task import Invocation, Task
from raftq.app.testing.call import InlineCall
from raftq.app.testing.memory_access import AppUnderTest
from raftq.protocol.commands import WaitItem
from raftq.protocol.fields import TaskState
from raftq.protocol.options import NewTask
from raftq.protocol.steps import (
    CLASS_PREFIX,
    NEEDS_PREFIX,
    RELEASE_SIGNAL,
    PendingWait,
    RecordedStep,
    StepKind,
)
from raftq.protocol.waiting import CLASS_ADVICE

_DECLARE: Final = (
    "declare patches=[…] and use `if run.patched(…)` with any old code under `else`, or formerly= "
    "for a rename"
)
_PROBLEMS: Final = {
    "fails": f"restore the code, or {_DECLARE}",
    "diverges": "the task continues anyway; check that it repeats no effect",
    "late": _DECLARE,
    "needs_code": "keep workers with that code, or release the tasks, which may repeat work",
    "patch_order": (
        "keep the `if`, and the name in patches, until the patch can be retired; ignore this only "
        "in a rollback from the release that removed a dropped name"
    ),
    "patch_name": "correct the name, or add it to @app.durable(patches=[…])",
    "unknown_task": "keep a task with the old name, or cancel its tasks and delete its schedules",
    "unreadable_call": "accept the old arguments too, for example with a default value",
    "unserved_queue": "move the tasks, or pass --serves QUEUE if a worker still names that queue",
    "unchecked": "nothing is known about these tasks; remove the cause, or raise the time limit",
}
"""What a replay can find, and the remedies."""
_NOTICES: Final = {
    "skips": "a later step with its function and arguments would stop the task; declare a patch",
    "replaces_try": "if the failed step may have had its effect, declare the change",
    "raises": "check that this is the intended outcome",
    "added_signal": "the new signal does not wake them; they receive it when their wait ends",
    "unread_signal": 'they receive it when their wait ends; see Limits in "Deploying new code"',
    "old_branch": "keep the old branch",
    "patch_in_use": "keep the patch in its stage until these tasks have finished",
    "unasked_patch": (
        "check that this code has the new branch, including its values; "
        "@app.durable(patches=[…]) keeps the tasks of future patches from older code"
    ),
    "unknown_field": "unless you have removed it on purpose, check that they can run without it",
    "outdated_options": (
        "a schedule keeps the options that it was saved with; unless they differ on purpose, save "
        "it again from the new code with app.schedule(…, name=…).save(…) or `raftq call --app`"
    ),
    "other_app": "replay that App too, or pass --serves QUEUE if the queue is this App's",
}
_diverting: Final = threading.RLock()
_RUNS_MAX: Final = 100
"""How often one task may be requeued. Each run tries other patches or forgets a failure."""
_BUSY_MAX: Final = 16
"""How many replays compute at a time. More would use up each other's time limits."""
_BUSY_ITERATIONS: Final = 100
"""After these event-loop iterations, an async replay presumably waits, and frees its slot."""


@dataclass(frozen=True, slots=True)
class ReplayFinding:
    """Something that would happen to a stored task under the local code. See `App.replay`.

    Attributes:
        kind: A problem is "fails", "diverges", "late", "needs_code", "unknown_task",
            "patch_order", "patch_name", "unreadable_call" or "unchecked". A notice is "skips",
            "raises", "added_signal", "unread_signal", "replaces_try", "patch_in_use",
            "unasked_patch", "unknown_field" or "old_branch".
        task: The task's name.
        text: What would happen, such as "would run 'charge card' late".
        advice: The remedy.
        is_notice: Whether the task can continue correctly anyway.
    """

    kind: str
    task: str
    text: str
    advice: str
    is_notice: bool


@dataclass(slots=True)
class ReplayReport:
    """The result of checking one task or schedule."""

    task: str
    findings: list[ReplayFinding] = field(default_factory=list[ReplayFinding])
    patches: dict[str, bool] = field(default_factory=dict[str, bool])
    declaration: Task[..., Any] | None = None
    """The App's task that would run it. Several may have its name."""
    held_patches: dict[str, PatchStage] = field(default_factory=dict[str, PatchStage])
    """The declared patches that this task keeps from their next stage."""
    public_signals: set[str] = field(default_factory=set[str])
    """The recorded waits whose `type` is known to contain no `Secret`."""
    known_signals: set[tuple[str, str]] = field(default_factory=set[tuple[str, str]])
    """The pending waits, with each signal that they accept. These need no further replay."""

    def add(self, kind: str, text: str, advice: str = "") -> None:
        advice = advice or _NOTICES.get(kind) or _PROBLEMS[kind]
        finding = ReplayFinding(kind, self.task, text, advice, kind in _NOTICES)
        if finding not in self.findings:
            self.findings.append(finding)

    @property
    def has_problem(self) -> bool:
        return not all(finding.is_notice for finding in self.findings)


@contextmanager
def diverted(connections: Any) -> Generator[None]:
    """Send the requests of one App's `Connections`, or of the whole class, to an empty sandbox.

    This covers the threads that a task starts, which do not inherit `current_diversion`.
    """
    with _diverting:
        before, connections.diversion = connections.diversion, Sandbox()
        try:
            yield
        finally:
            connections.diversion = before


def read_call(
    app: AppUnderTest, call: envelope.Envelope, queue: str, report: ReplayReport
) -> Invocation | None:
    """Decode a call as a worker does, or report why that fails."""
    try:
        invocation = app._read_packed(call, queue)
        invocation.task._check_call(*invocation.args, **invocation.kwargs)
        for name in unknown_fields(invocation):
            report.add("unknown_field", f"would ignore the stored field {name}")
        if call.name == WHEN_FAILED:  # This internal task wraps a callback, so check that too.
            callback = msgspec.msgpack.decode(cast(bytes, invocation.args[1]), type=NewTask)
            call = envelope.unpack(callback.payload)
            report.task = call.name
            app._read_packed(call)
        return invocation
    except UnknownTaskName as error:
        report.add("unknown_task", f"would find no function: {error}")
    except Exception as error:
        report.add("unreadable_call", f"cannot be read: {error}")
    return None


class Replayer:
    """As on a worker, async tasks share an event loop, and the others run in threads."""

    def __init__(self, app: AppUnderTest, timeout_seconds: float) -> None:
        self._app: Final = app
        self._timeout_seconds: Final = timeout_seconds
        self.loop: Final = asyncio.new_event_loop()
        self.slots: Final = asyncio.Semaphore(_BUSY_MAX)
        self.timeouts: Final = Counter[str]()
        self._closed: Final = asyncio.Event()
        self._thread: Final = threading.Thread(target=self._serve, name="raftq-replay", daemon=True)
        self._thread.start()

    def _serve(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self._closed.wait())

    def close(self) -> None:
        self.loop.call_soon_threadsafe(self._closed.set)

    async def check(self, records: TaskRecords) -> ReplayReport:
        call, steps, status = records.call, records.steps, records.status
        report = ReplayReport(call.name)
        if (invocation := read_call(self._app, call, status.queue, report)) is None:
            return report
        task = report.declaration = invocation.task
        if invocation.skipped and status.state is not TaskState.BLOCKED:
            try:
                call = await with_results(Sandbox(records).client, status.id, call, task.serializer)
            except Suspended:
                report.add("unchecked", "cannot be checked: a parent's result is unavailable")
                return report
            read_call(self._app, call, status.queue, report)
        # An ordinary task may have effects anywhere, so it is called only to reach a record.
        has_failure = any(task.version or failure.is_replayed for failure in steps.failures)
        if not task.version and records.is_durable:
            report.add("unchecked", "would run as an ordinary task, which a replay must not call")
        elif (steps.steps or steps.wait or has_failure) and not report.has_problem:
            endings = list(possible_endings(steps, task.version))
            for wait, ending in endings:
                if not (report.has_problem or (wait.name, ending.signal) in report.known_signals):
                    woken = replace(steps, steps=[*steps.steps, ending])
                    await self._replay(replace(records, call=call, steps=woken), wait, report)
            if not endings:
                await self._replay(replace(records, call=call), None, report)
        return report

    async def _replay(
        self, records: TaskRecords, wait: PendingWait | None, report: ReplayReport
    ) -> None:
        sandbox, status = Sandbox(records), records.status
        current_diversion.set(sandbox)  # Each check has an asyncio task of its own.
        for _ in range(_RUNS_MAX):
            run = Run(status.id, status.queue, status.token or 0, status.attempts + 1, b"")
            run.has_steps = run._keeps_failures = run._keeps_feeds = run._combines_waits = True
            run._unread_seconds = math.inf
            invocation = self._app._read_packed(records.call, status.queue)  # A run may change it.
            call = InlineCall(self._app, sandbox, False, [run], invocation)
            dry_run = _DryRun(call, sandbox, wait, report)
            try:
                await self._call(call)
            except TimeoutError:
                call.control.is_unwanted = True
                self.timeouts[invocation.task.name] += 1
                break
            if not dry_run.prepare_next_run():
                return dry_run.report_outcome()
        return report.add("unchecked", f"exceeded the time limit of {self._timeout_seconds:g} s")

    async def _call(self, call: InlineCall) -> object:
        """Run a call or raise TimeoutError. An async call holds its slot only while it is busy."""
        task, seconds = call.invocation.task, self._timeout_seconds
        async with self.slots:
            if self.timeouts[task.name] >= _BUSY_MAX:
                raise TimeoutError  # Waiting for thousands of such tasks would take hours.
            if not task.is_async:
                work: Call = (call._perform, (), {})
                return await step_calls.acall("replay", work, seconds, TASK_CALLERS)
            running = asyncio.wrap_future(run_coroutine_threadsafe(call._aperform(), self.loop))
            busy = asyncio.wrap_future(run_coroutine_threadsafe(_while_busy(running), self.loop))
            await asyncio.wait([busy], timeout=seconds)
        await asyncio.wait([running], timeout=seconds if busy.done() else 0)
        if running.cancel():
            if (
                asyncio.current_task(self.loop)
                is call.context._journal.attempt.function_thread_or_task
            ):
                interrupt_run(cast(int, self._thread.ident), Interrupted)  # It blocks the loop.
            raise TimeoutError
        return None if running.cancelled() else running.result()


async def _while_busy(running: asyncio.Future[None]) -> None:
    for _ in range(_BUSY_ITERATIONS):
        if not running.done():
            await asyncio.sleep(0)


class _DryRun:
    """One run of a task's function. `wait` is the pending wait whose record was made up."""

    def __init__(
        self, call: InlineCall, sandbox: Sandbox, wait: PendingWait | None, report: ReplayReport
    ) -> None:
        self._call, self._sandbox, self._wait, self._report = call, sandbox, wait, report
        self._journal: Final = call.context._journal
        self._attempt: Final = self._journal.attempt
        self._state: Final = self._journal.state
        self._calls: Final = self._journal.calls
        self._records: Final = self._journal.records
        self._cursor: Final = self._journal.cursor
        self._attempt.deployment_observer = self._observe
        self._fate = "would die"

    def _observe(self, operation: DurableOperation) -> None:
        """Stop the dry run at an unrecorded operation, at the pending wait, or before effects."""
        record, pending = operation.loaded_record, self._wait
        if record is None:
            self._stop_at_new_operation(operation)
        called_wait, signal_type = self._calls.waits.get(operation.name, (None, None))
        if called_wait:  # The operation is a wait, and not a step.
            if not is_secret(signal_type):
                self._report.public_signals.add(record.name)  # Its value may be saved to a file.
            if pending and record.name == pending.name and record.is_completed:
                self._stop_at_wait(pending, called_wait, record.step)
        # Unlike `@app.durable`, an ordinary task may have effects outside of its steps.
        if not self._attempt.is_strict and record.order >= self._records.outcomes[-1].order:
            self._state.abandon_and_raise("the code after the last record may have effects")

    def _stop_at_new_operation(self, operation: DurableOperation) -> NoReturn:
        """End the run, and report if the operation takes the place of a step that has failed."""
        self._check_new_operations()
        if self._attempt.is_strict and not any(
            step.is_called for step in self._records.unfinished_steps
        ):
            failures = (
                self._cursor.unfinished_steps_ahead()
            )  # Failed steps that were due to run again.
            if failures:
                text = f"would run {operation.name!r} in place of the failed {failures[0].name!r}"
                self._report.add("replaces_try", text)
        self._state.abandon_and_raise("the replay has reached a new operation")

    def _stop_at_wait(self, pending: PendingWait, called: WaitItem, ending: RecordedStep) -> None:
        """Compare the called wait with the pending one and its made-up ending, and end the run."""
        if ending.kind is StepKind.SIGNAL:
            self._journal.added_signals.diverge_if_signal_not_awaited(ending, called.signals)
        self._compare_waits(pending, called)
        self._fate = "may die"  # Not "would die": it may call the skipped records after its wait.
        diverge_if_records_skipped(self._state, self._cursor, f"reached its wait {pending.name!r}")
        self._check_new_operations()
        self._state.abandon_and_raise("the replay has reached the task's wait")

    def _check_new_operations(self) -> None:
        """Check the unrecorded calls of all branches now, because the run stops at the first.

        A call inside a step or in another thread may be reordered, so it is exempt. A late
        call is at a point that the task has already passed with a lower version of the code.
        """
        for operation in list(self._calls.open_operations):
            if operation.loaded_record is None and not operation.note.is_nested_or_threaded:
                self._journal.repeated_work.check_for_repeat_and_mark_insertion(operation)
                if operation.note.is_inserted:
                    self._report.add("late", f"would run {operation.name!r} late")

    def _compare_waits(self, pending: PendingWait, item: WaitItem) -> None:
        """Report how the new code's wait (`item`) differs from the one that the cluster holds."""
        pending_ids, called_ids = set(pending.tasks), set(item.tasks)
        # `first` must know every possible winner, and `join` needs an outcome for every job.
        unmatched = pending_ids - called_ids if item.is_first else called_ids - pending_ids
        if unmatched:
            self._report.add("fails", f"may die: step {item.name!r} waits for other tasks")
        self._report.known_signals.update((pending.name, name) for name in item.signals)
        for name in sorted(set(item.signals) - set(pending.signals)):
            if self._records.signal_arrivals([name]):
                self._report.add("unread_signal", f"would keep waiting with {name!r} unread")
            else:
                self._report.add("added_signal", f"would keep waiting without the name {name!r}")

    def prepare_next_run(self) -> bool:
        """Return whether to replay again, because the task was requeued or waits for an operator.

        In the second case, this adds the record of the operator's release to the sandbox.
        """
        stop, steps = self._state.stop, self._sandbox.steps
        item = stop and stop.suspension
        if isinstance(item, WaitItem) and RELEASE_SIGNAL in item.signals:
            step = RecordedStep(
                item.name, StepKind.SIGNAL, at_ms=0, position=item.position, note=item.note
            )
            self._sandbox.steps = replace(steps, steps=[*steps.steps, step], signals=[])
            return True
        return stop is not None and not (stop.is_abandoned or stop.suspension)  # It was requeued.

    def report_outcome(self) -> None:
        """Report how the run ended, and whether each `run.patched` returned True in all runs."""
        patches, report, ending = self._journal.patches, self._report, self._call.ending
        wait_name = (ending.wait_name if isinstance(ending, RunStopped) else None) or ""
        error = self._state.fatal_error or self._call.error
        for name, answer in patches.answers.items():
            report.patches[name] = answer and report.patches.get(name, True)
        report.held_patches |= patch_checks.held_patches(self._records, patches)
        if self._sandbox.unanswered or isinstance(error, Suspended):
            request = self._sandbox.unanswered or "from another thread"
            report.add("unchecked", f"would need the cluster outside of a step ({request})")
        elif wait_name.startswith(NEEDS_PREFIX + CLASS_PREFIX):
            text = f"would wait for class {self._state.missing_class_name}, and die without it"
            report.add("needs_code", text, CLASS_ADVICE)
        elif wait_name.startswith(NEEDS_PREFIX):
            report.add("needs_code", f"would wait for {wait_name.removeprefix(NEEDS_PREFIX)}")
        elif self._state.divergence and not self._attempt.is_strict:
            report.add("diverges", f"would diverge: {self._state.divergence}")
        elif self._state.divergence:
            report.add("fails", f"{self._fate}: {self._state.divergence}")
        elif error is not None:
            self._report_error(error)
        elif not report.has_problem:
            # At the function's return or at its pending wait, every uncalled record is skipped.
            has_returned = ending is None or bool(self._wait)
            for name in self._cursor.skipped_older_code_names(has_returned=has_returned):
                report.add("skips", f"would skip the recorded {name!r}")
        if not report.has_problem:
            for kind, text in patch_checks.findings(self._records, patches):
                report.add(kind, text)

    def _report_error(self, error: BaseException) -> None:
        """After its last record a task may raise on purpose, for example at a wait's timeout."""
        shown, message = headline(error)
        text = f"{type(shown).__name__}: {self._attempt.secrets.text(message)}".removesuffix(": ")
        is_unreadable = any(isinstance(leaf, UnreadableResult) for leaf in leaves(error))
        skipped = self._cursor.skipped_older_code_names(has_returned=True)
        is_early = self._wait or self._cursor.uncalled_required or skipped
        if self._state.fatal_error or self._state.stop or is_unreadable or is_early:
            self._report.add("fails", f"would fail with {text}")
        else:
            self._report.add("raises", f"would pass all records, and then raise {text}")
