"""Converts what each applied entry did into changes of the history, and sends them in batches."""

import asyncio
import logging
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec import Raw, structs

from raftq.consensus.background.pausable import pause
from raftq.consensus.contract import Replica
from raftq.core.machine import Machine
from raftq.core.queries.statuses import pending_waits
from raftq.core.state import effects
from raftq.core.state.effects import Applied
from raftq.core.tasks.durable import Durable
from raftq.core.tasks.task import TaskRecord, due_since_ms, is_final
from raftq.history import messages
from raftq.history.messages import (
    Batch,
    Change,
    EntryChanges,
    OutcomeRow,
    Shared,
    WorkflowMember,
    encode,
)
from raftq.presentation.summaries import CallSummary, size_summary, summary_of
from raftq.presentation.task_code import code_of
from raftq.protocol import limits
from raftq.protocol.errors import CorruptRecord
from raftq.protocol.feeds import Emitted
from raftq.protocol.history import Erase, ReportAttempts
from raftq.protocol.steps import SECRET_VALUE_PREFIX, FailedStep, RecordedStep
from raftq.protocol.task_limits import without_unlimited_key
from raftq.protocol.timeline import ChildrenStarted, TimelineEvent
from raftq.protocol.wire.envelope import with_secrets
from raftq.server.history.link import HistoryLink

_log = logging.getLogger(__name__)

_STEP_ERRORS_CHARACTERS_MAX: Final = 1_000_000
"""The total length of the errors of one task's failed steps."""
_FLUSH_SECONDS: Final = 1.0
_IDLE_SECONDS: Final = 5.0
"""An idle node still reports the time, by which old records are removed."""
_BATCH_BYTES: Final = 1 * limits.MIB
_PAYLOAD_BYTES_MAX: Final = limits.SUMMARIZED_PAYLOAD_BYTES_MAX
_RAW_PAYLOAD_BYTES_MAX: Final = 2 * limits.KIB
"""A larger payload is summarized here, which costs less than sending it."""
_WORK_PER_TURN: Final = 2_000
"""A plain task counts as 1, and takes about a microsecond."""
_OUTCOMES_PER_STEP: Final = 250
_RESERVE_BYTES: Final = limits.DISK_RESERVE_BYTES + 128 * limits.MIB


class Recorder:
    def __init__(self, replica: Replica, link: HistoryLink) -> None:
        self._replica = replica
        self._link = link
        self._loop = asyncio.get_running_loop()
        self._after = self._after_ms = self._through = self._through_ms = 0
        """The open batch covers the entries above `_after` and up to `_through`."""
        self._entries: list[Raw] = []
        self._size_bytes = 0
        self._sent_policy: tuple[Mapping[str, int] | None, int] = (None, 0)
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._flush_in(_FLUSH_SECONDS)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _flush_in(self, seconds: float) -> None:
        self.stop()
        self._timer = self._loop.call_later(seconds, self._on_timer)

    def _on_timer(self) -> None:
        self._flush_in(_IDLE_SECONDS)
        self._catch_up()
        self._send()

    def on_applied(self, applied: Applied) -> None:
        """Record an entry that adds something to the history. This may pause, as applying does."""
        try:
            changes = _EntryReader(self._replica.machine).changes(applied)
            encoded = encode(EntryChanges(applied.index, applied.wall_at_ms, changes))
        except Exception:  # A bug here must leave a gap, and not stop every node.
            _log.exception("history_entry_skipped", extra={"index": applied.index})
            self.flush()
            self._skip_to(applied.index, applied.wall_at_ms)
            return
        self._skip_snapshot(applied.wall_at_ms)
        self._through, self._through_ms = applied.index, applied.wall_at_ms
        if changes:
            if not self._entries and self._timer is not None:
                self._flush_in(_FLUSH_SECONDS)
            self._entries.append(Raw(encoded))
            self._size_bytes += len(encoded)
            if self._size_bytes >= _BATCH_BYTES:
                self._send()

    def flush(self) -> None:
        """Send everything that is applied."""
        self._catch_up()
        if self._through > min(self._after, self._link.status.through):
            self._send()

    def _catch_up(self) -> None:
        """Extend the open batch over the applied entries that had nothing to record."""
        now_ms = self._replica.machine.wall_now_ms
        self._skip_snapshot(now_ms)
        if self._replica.applied_index > self._through:
            self._through, self._through_ms = self._replica.applied_index, now_ms

    def _skip_snapshot(self, now_ms: int) -> None:
        if self._replica.base_index > self._through:
            if self._through > self._after:
                self._send()
            self._skip_to(self._replica.base_index, now_ms)

    def _skip_to(self, index: int, at_ms: int) -> None:
        self._after = self._through = index
        self._after_ms = self._through_ms = at_ms

    def _send(self) -> None:
        machine, link = self._replica.machine, self._link
        policy, starts = self._sent_policy
        is_known = policy is machine.history_ms and starts == link.starts_total
        # A node that is replaying its log may have outdated settings, which must delete nothing.
        has_policy = not is_known and self._replica.view().not_ready_reason is None
        batch = Batch(
            *(self._after, self._after_ms, self._through, self._through_ms),
            max(self._replica.wall_ms, machine.wall_now_ms),
            Raw(encode(self._entries)),
            _RESERVE_BYTES + machine.snapshot_bytes,
            dict(machine.history_ms) if has_policy else None,
            link.config.disk_floor_bytes(),
        )
        if link.send(batch) and has_policy:
            self._sent_policy = machine.history_ms, link.starts_total
        self._after, self._after_ms = self._through, self._through_ms
        self._entries, self._size_bytes = [], 0


class _EntryReader:
    """Reads the effects of the entry that a state machine has just applied."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._changes: list[Change] = []
        self._members: dict[int, list[int]] = {}
        self._timelines: dict[int, messages.TimelineEvents] = {}
        self._durable: dict[int, Durable] = {}
        self._feeds: dict[int, effects.FeedEnded] = {}
        self._causes: dict[int, TaskRecord] = {}
        self._work = 0

    def changes(self, applied: Applied) -> list[Change]:
        last: list[Change] = []
        for event in applied.history_events:
            if type(event) is Erase:
                last.append(messages.Erasure(event.id))
            else:
                self._add_event(event)
                self._count_work(5)
        if applied.emitted:
            self._add_chunks(applied.emitted)
        self._add_outcomes(applied)
        return self._changes + last

    def _add_chunks(self, emitted: Sequence[Emitted]) -> None:
        """Record what tasks appended to their feeds, except in queues that keep no history."""
        queues = {item.queue for item in emitted}
        recorded = set(filter(self._machine.is_recorded, queues))
        if recorded != queues:
            emitted = [item for item in emitted if item.queue in recorded]
        self._changes.append(messages.FeedChunks(emitted))

    def _count_work(self, work: int) -> None:
        self._work += work
        if self._work >= _WORK_PER_TURN:
            self._work = 0
            pause()

    def _add_event(self, event: effects.HistoryEvent) -> None:
        is_recorded, add = self._machine.is_recorded, self._changes.append
        match event:
            case effects.Timed() if is_recorded(event.task.queue):
                self._add_to_timeline(event.task, event.event)
            case effects.AttemptEnded(task, queue, token, attempt, due_at_ms) if is_recorded(queue):
                failed = (task.id, task.label.name, queue, token, due_at_ms, attempt)
                add(messages.FailedAttempt(*failed, task.sequence))
            case effects.Linked(task, parents) if is_recorded(task.queue):
                queues = set(filter(is_recorded, {parent.queue for parent in parents}))
                parents = [parent for parent in parents if parent.queue in queues]
                for parent in parents:
                    if parent.sequence not in self._members:  # Many tasks can share their parents.
                        self._add_member(parent, [])
                self._add_member(task, [parent.sequence for parent in parents])
                self._count_work(len(parents))
            case effects.Started(task, step, children) if is_recorded(task.queue):
                self._add_children(task, step, [x for x in children if is_recorded(x.queue)])
            case effects.Ticked(schedule, tick_at_ms, task) if is_recorded(task.queue):
                add(messages.Tick(task.sequence, task.id, task.queue, schedule, tick_at_ms))
            case effects.StepsDropped(task, durable):
                self._durable[task.sequence] = durable
            case effects.FeedEnded(task):
                self._feeds[task.sequence] = event
            case effects.ResultWritten(kept):
                add(messages.Result(kept.key, bytes(kept.value), kept.ends_at_ms))
            case effects.ResultsRemoved(keys):
                self._changes += [messages.Result(key, None) for key in keys]
            case ReportAttempts(items=items):
                add(messages.Reports([report for report in items if is_recorded(report.queue)]))
            case _:
                pass

    def _add_to_timeline(self, task: TaskRecord, event: TimelineEvent) -> None:
        """Record an event. All events of one task in this log entry share one change."""
        if (change := self._timelines.get(task.sequence)) is None:
            name = task.label.name
            change = messages.TimelineEvents(task.id, task.sequence, task.queue, [], name)
            self._timelines[task.sequence] = change
            self._changes.append(change)
        change.events.append(event)

    def _add_children(self, task: TaskRecord, step: str, children: list[TaskRecord]) -> None:
        """Record the children that a step started, in the task's timeline and workflow graph."""
        if not children:
            return
        self._add_to_timeline(task, ChildrenStarted(step, [child.sequence for child in children]))
        self._add_member(task, parents=[])
        for child in children:  # `_add_member` skips a task that is in the graph, so pop it first.
            dependencies = self._members.pop(child.sequence, [])
            self._add_member(child, [-task.sequence, *dependencies])  # Negative means "started by".
            self._count_work(2)

    def _add_member(self, task: TaskRecord, parents: list[int]) -> None:
        if task.sequence not in self._members:
            self._members[task.sequence] = parents
            state = str(task.state) if is_final(task) else ""
            name, enqueued_at_ms = task.label.name, task.enqueued_at_ms
            self._changes.append(
                WorkflowMember(
                    task.sequence, task.id, name, task.queue, enqueued_at_ms, state, parents
                )
            )

    def _add_outcomes(self, applied: Applied) -> None:
        """Add a row for each task. This runs for every task on every node, so it avoids calls."""
        machine, index, at_ms = self._machine, applied.index, applied.wall_at_ms
        read_payload, secret_places = machine.payloads.payload, applied.secret_places
        groups: dict[Shared, list[OutcomeRow]] = {}
        queue = settings = None
        previous_kind: tuple[object, ...] = ()
        rows: list[OutcomeRow] = []
        for number, (task, lease, payload_bytes) in enumerate(applied.outcomes, 1):
            if number % _OUTCOMES_PER_STEP == 0:
                self._count_work(_OUTCOMES_PER_STEP)
            if task.queue != queue:
                queue = task.queue
                settings = machine.queue_settings(queue) if machine.is_recorded(queue) else None
            if settings is None:
                continue
            label, extras = task.label, task.extras
            options = None if extras is None else extras.options
            if options is not None and options.limit_key:
                options = without_unlimited_key(options)
            call: bytes | CallSummary
            try:
                if not label.name or not 0 < payload_bytes <= _PAYLOAD_BYTES_MAX:
                    call = size_summary(payload_bytes)
                elif secret_places and task.sequence in secret_places:
                    payload = read_payload(task.sequence, task.id, task.payload_crc)
                    call = summary_of(with_secrets(payload, secret_places[task.sequence]))
                    self._count_work(20 + payload_bytes // 1_000)
                elif payload_bytes <= _RAW_PAYLOAD_BYTES_MAX:
                    call = read_payload(task.sequence, task.id, task.payload_crc)
                else:
                    call = summary_of(read_payload(task.sequence, task.id, task.payload_crc))
                    self._count_work(payload_bytes // 1_000)
            except CorruptRecord as error:  # The queue no longer needs this payload.
                _log.error("finished_payload_damaged", extra={"reason": error.message})
                call = size_summary(payload_bytes)
            details = overrides = None
            delay_ms = task.not_before_at_ms - task.enqueued_at_ms
            if (
                lease is None
                or task.history is not None
                or task.progress is not None
                or task.finished_at_ms != at_ms
                or task.sequence in self._durable
                or task.sequence in self._feeds
                or (extras is not None and (extras.debounce or extras.options.depends_on))
            ):
                details = self._details(task)  # The row cannot determine this task's status.
            elif options is not None or delay_ms or task.priority != limits.PRIORITY_DEFAULT:
                overrides = encode(messages.Overrides(task.priority, delay_ms, options))
            due_at_ms = due_since_ms(task) if details or delay_ms else task.enqueued_at_ms
            began_at_ms, worker = (
                _last_start(task) if lease is None else (lease.granted_at_ms, lease.worker)
            )
            own_ttl_ms = options and options.result_ttl_ms
            kind = label, queue, task.state, task.attempts_max, own_ttl_ms
            if kind != previous_kind:
                previous_kind = kind
                attempts_max = task.attempts_max or settings.attempts_max
                ttl_ms = own_ttl_ms or settings.result_ttl_ms
                ttl_ms = ttl_ms if ttl_ms > limits.RETRY_MEMORY_MS else limits.RETRY_MEMORY_MS
                name, state = label.name, task.state
                assert state is not None
                shared = Shared(name, task.queue, state, label.is_call, attempts_max, ttl_ms)
                rows = groups.setdefault(shared, [])
            result = None if task.result is None else bytes(task.result)
            rows.append(OutcomeRow(
                task.sequence, task.id, task.enqueued_at_ms, due_at_ms, began_at_ms, worker,
                task.token, call, result, details, index, at_ms, overrides,
            ))  # fmt: skip
        if groups:
            self._changes.append(messages.Outcomes(groups))

    def _details(self, task: TaskRecord) -> bytes:
        self._count_work(10)
        status = self._machine.final_status(task, self._causes)
        # A task that is cancelled while it runs has lost its lease by the time it is evicted.
        status = structs.replace(status, worker=None, leased_at_ms=None, result=None, errors=[])
        if (durable := self._durable.get(task.sequence)) is not None:
            steps, failures = [*map(_as_recorded, durable.steps)], _recorded_failures(durable)
            code = code_of(durable.steps, (durable.failures or {}).values(), pending_waits(durable))
            status = structs.replace(
                status, steps=steps, failed_steps=failures, divergence=durable.divergence, code=code
            )
            self._count_work(len(steps) + len(failures))
        if (feed := self._feeds.get(task.sequence)) is not None:
            status = structs.replace(status, feed_position=feed.position, feed_latest=feed.latest)
        return encode(status)


def _as_recorded(step: RecordedStep) -> RecordedStep:
    """Return a step without its note, and without a value that is secret or large."""
    step = structs.replace(step, note=b"")
    if step.value.startswith(SECRET_VALUE_PREFIX):
        return structs.replace(step, value=SECRET_VALUE_PREFIX)
    return step if len(step.value) <= limits.KIB else structs.replace(step, value=b"")


def _recorded_failures(durable: Durable) -> list[FailedStep]:
    """Return a task's failed steps without replay data. Their errors share one length limit."""
    failures = sorted((durable.failures or {}).items())
    length_max = _STEP_ERRORS_CHARACTERS_MAX // max(len(failures), 1)
    return [
        structs.replace(failure, error=failure.error[:length_max], note=b"")
        for _, failure in failures
    ]


def _last_start(task: TaskRecord) -> tuple[int, str]:
    return (task.history[-1].began_at_ms, task.history[-1].worker) if task.history else (0, "")
