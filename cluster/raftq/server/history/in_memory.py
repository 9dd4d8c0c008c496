"""Presents and searches the tasks of the state machine in the form of the history."""

import time
from collections.abc import Callable, Iterable, Iterator
from fnmatch import fnmatchcase
from typing import Final

from msgspec import structs

from raftq.consensus.background.pausable import pause
from raftq.core.machine import Machine
from raftq.core.queries import search as filters
from raftq.core.state.refined_states import is_retrying, is_waiting, wait_of
from raftq.core.tasks.payloads import PayloadsInMemory
from raftq.core.tasks.task import DONE, TaskRecord, is_final, state_of
from raftq.presentation.error_groups import error_message, is_in_group
from raftq.presentation.summaries import CallSummary, size_summary, summary_of
from raftq.protocol import limits
from raftq.protocol.commands import WAITING
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import TaskState
from raftq.protocol.history import Coverage, SearchCall, SearchPage, ShownState, TaskSummary
from raftq.protocol.options import FilterState, TaskFilter
from raftq.protocol.search.query import TextQuery, keys_text
from raftq.protocol.task_ids import uuid_in
from raftq.protocol.wire.envelope import with_secrets

_SEARCH_SECONDS: Final = 0.5
_WORK_PER_STEP: Final = 100
_REFINED_STATES: Final = (ShownState.WAITING, ShownState.RETRYING, ShownState.FAILED)


class RetainedPayloads(PayloadsInMemory):
    """Keeps the payloads of finished tasks too, for an in-memory cluster, which has no history."""

    def drop(self, sequences: Iterable[int]) -> None:
        pass

    def retained(self, sequence: int) -> bytes:
        return self._kept.get(sequence, b"")


def is_in_scope(queue: str, scope: list[str]) -> bool:
    return not scope or any(fnmatchcase(queue, pattern) for pattern in scope)


def shown_state(task: TaskRecord) -> ShownState:
    """Return the `state` of a reply. It is never `waiting`, which released clients do not know."""
    return ShownState.RETRYING if is_retrying(task) else ShownState(state_of(task))


def latest_error(task: TaskRecord) -> str:
    return error_message(task.history[-1].error) if task.history else ""


def summary(machine: Machine, task: TaskRecord) -> TaskSummary:
    return _summary(task, _call_summary(machine, task))


def _call_summary(machine: Machine, task: TaskRecord) -> CallSummary:
    """Return a call's (text, framework id, names). An unnamed or large one shows only its size.

    A finished task has an empty summary, unless a test cluster has retained its payload.
    """
    payloads, size_bytes = machine.payloads, task.payload_bytes
    if is_final(task) and isinstance(payloads, RetainedPayloads):
        size_bytes = len(payloads.retained(task.sequence))
    if task.label.name and 0 < size_bytes <= limits.SUMMARIZED_PAYLOAD_BYTES_MAX:
        payload = payloads.payload(task.sequence, task.id, task.payload_crc)
        return summary_of(with_secrets(payload, machine.secret_places.get(task.sequence, ())))
    return ("", None, "") if is_final(task) else size_summary(size_bytes)


def _summary(task: TaskRecord, call_summary: CallSummary) -> TaskSummary:
    call, own_id, _ = call_summary
    if task.label.name and call[:1] in ("", "<"):
        call = f"{task.label.name} {call}".rstrip()
    started_at_ms, worker = None, None
    if task.lease is not None:
        started_at_ms, worker = task.lease.granted_at_ms, task.lease.worker
    elif task.history and task.state is not DONE:
        started_at_ms, worker = task.history[-1].began_at_ms, task.history[-1].worker
    attempts = task.failures + task.crashes + (task.lease is not None or task.state is DONE)
    return TaskSummary(
        *(task.id, task.sequence, task.label.name, task.queue, shown_state(task), call, attempts),
        *(task.enqueued_at_ms, started_at_ms, task.finished_at_ms or None, worker),
        latest_error(task),
        own_id,
        wait_of(task),
    )


def search(machine: Machine, call: SearchCall, lowest: int, recorded_until_ms: int) -> SearchPage:
    """Search down to the sequence number `lowest`. This runs as a `LongReads` job.

    Tasks that finished before `recorded_until_ms` are skipped, because the history has them.
    """
    if call.task_ids and call.text:
        raise InvalidRequest("search by ids or by a text, not both")
    before = call.before or machine.last_sequence + 1
    query, wanted, is_selected = TextQuery(call.text), filter_of(call), _test_without_text(call)
    if (task := _task_with_id(machine, query)) is not None and is_selected(task):
        is_wanted = task.sequence < before and not _is_recorded(machine, task, recorded_until_ms)
        return SearchPage([summary(machine, task)] if is_wanted else [], None, Coverage())
    if call.states and (not wanted.states or _are_all_recorded(machine, call, recorded_until_ms)):
        return SearchPage([], None, Coverage())
    matches, work = list[TaskSummary](), 0
    ends_at = time.monotonic() + _SEARCH_SECONDS
    next_before: int | None = before
    while next_before is not None and next_before > lowest and time.monotonic() < ends_at:
        part = machine.newest(wanted, next_before)
        for task in _with_ids(machine, call.task_ids, before) if call.task_ids else part:
            if task.sequence < lowest:
                return SearchPage(matches, lowest, Coverage())
            if _is_recorded(machine, task, recorded_until_ms) or not is_selected(task):
                continue
            if (shown := _text_match(machine, task, query)) is not None:
                if len(matches) == call.count_max:
                    return SearchPage(matches, matches[-1].sequence, Coverage())
                matches.append(shown)
            work += 1 + task.payload_bytes // 10_000
            if work >= _WORK_PER_STEP:
                if time.monotonic() >= ends_at:
                    return SearchPage(matches, task.sequence, Coverage())
                work = 0
                pause()
        next_before = None if call.task_ids else part.next_after
    return SearchPage(matches, next_before, Coverage())


def _with_ids(machine: Machine, ids: list[bytes], before: int) -> Iterator[TaskRecord]:
    """Yield the tasks with these ids and a sequence number below `before`, newest first."""
    id_at = {task.sequence: task.id for task in map(machine.record_of, ids) if task is not None}
    for sequence in sorted(id_at, reverse=True):
        # Read it again, because it can finish while the caller yields to the event loop.
        task = machine.record_of(id_at[sequence])
        if task is not None and task.sequence == sequence < before:  # The id was not reused.
            yield task


def _task_with_id(machine: Machine, query: TextQuery) -> TaskRecord | None:
    """Return the task whose id is the text of a search."""
    return None if query.task_id is None else machine.record_of(query.task_id)


def _is_recorded(machine: Machine, task: TaskRecord, recorded_until_ms: int) -> bool:
    at_ms = task.finished_at_ms or task.enqueued_at_ms
    return at_ms < recorded_until_ms and is_final(task) and machine.is_recorded(task.queue)


def narrowed_to_id(
    call: SearchCall, stored: SearchPage, live: SearchPage
) -> tuple[SearchPage, SearchPage]:
    """If the search text is the id of a listed task, drop the tasks that only mention it.

    `stored` is the page from the history, and `live` is the page from memory.
    """
    query = TextQuery(call.text)
    stored_hits = list(filter(query.is_id_of, stored.tasks))
    live_hits = list(filter(query.is_id_of, live.tasks))
    if not stored_hits and not live_hits:
        return stored, live
    # A raftq id is unique. Retries share a Celery or Dramatiq id, so later pages may have more.
    is_raftq_id = any(task.id == query.task_id for task in (*stored_hits, *live_hits))
    return (
        SearchPage(stored_hits, stored.next_before if stored_hits else None, Coverage()),
        SearchPage(live_hits, None if is_raftq_id else live.next_before, Coverage()),
    )


def _are_all_recorded(machine: Machine, call: SearchCall, recorded_until_ms: int) -> bool:
    """Return whether the history has every match, so that memory need not be scanned."""
    queues = [call.queue] if call.queue else [*machine.history_ms, *machine.expiring_queues]
    return (
        0 < call.until_ms < recorded_until_ms
        and {ShownState.DONE, ShownState.FAILED, ShownState.EXPIRED}.issuperset(call.states)
        and all(map(machine.is_recorded, queues))
    )


def matcher(machine: Machine, call: SearchCall) -> Callable[[TaskRecord], bool]:
    """Return a test of whether `search` finds a task, so that a bulk action can select the same."""
    query, is_selected = TextQuery(call.text), _test_without_text(call)
    if (named := _task_with_id(machine, query)) is not None and is_selected(named):
        return lambda task: task.id == query.task_id and is_selected(task)
    return lambda task: is_selected(task) and _has_text(machine, task, query)


def text_test(machine: Machine, wanted: TaskFilter) -> filters.TaskTest | None:
    """Return the test of a filter's `text` and `error_group`, or None if it has neither."""
    if not wanted.has_text_criteria:
        return None
    query = TextQuery(wanted.text or "")
    _reject_id(machine, query, wanted.queue)
    return lambda task: has_error(task, wanted.error_group) and _has_text(machine, task, query)


def _reject_id(machine: Machine, query: TextQuery, queue: str | None) -> None:
    """Raise InvalidRequest if a filter's text is a UUID, or the id of a task in its queues.

    A search for an id lists one task, but a bulk action would change every task that mentions it.
    """
    if query.task_id is None:
        return
    # A local lookup suffices for a custom string id, because its task is in the Raft group that a
    # bulk action visits first.
    task_queue = machine.queue_of_task(query.task_id)
    covers_all_queues = queue is None
    is_id_in_filtered_queue = bool(task_queue) and (covers_all_queues or task_queue == queue)
    # Every UUID is rejected, because its task may be in another group or only in the history.
    is_uuid = uuid_in(query.own_id) is not None
    if is_uuid or is_id_in_filtered_queue:
        raise InvalidRequest(
            f"the text {query.own_id!r} may be a task's id; select that task by its id, or enclose "
            "the text in double quotes to select the tasks that mention it"
        )


def _task_states(shown: list[ShownState]) -> list[FilterState]:
    """Convert the states that users search for to the filter states that contain those tasks."""
    states: set[FilterState] = {TaskState(x) for x in shown if x not in _REFINED_STATES}
    if ShownState.WAITING in shown:
        states.add(ShownState.WAITING)
    if ShownState.RETRYING in shown:
        states.update(WAITING)  # A retrying task is stored as scheduled, blocked or ready.
    return sorted(states)


def filter_of(call: SearchCall) -> TaskFilter:
    """Convert a search to the filter with which the state machine finds its candidates."""
    return structs.replace(
        call.more or TaskFilter(),
        queue=call.queue,
        name=call.name,
        states=_task_states(call.states),
        since_ms=call.since_ms,
        until_ms=call.until_ms,
    )


def _test_without_text(call: SearchCall) -> filters.TaskTest:
    """Return a predicate for all criteria of a search except its text."""
    matches_filter = filters.matcher(filter_of(call))
    return lambda task: (
        matches_filter(task)
        and (not call.states or _is_shown_as(task, call.states))
        and is_in_scope(task.queue, call.scope)
        and has_error(task, call.error_group)
    )


def has_error(task: TaskRecord, group: str | None) -> bool:
    """Return whether a task's latest error is in a group. None matches every task."""
    if group is None:
        return True
    last = task.history[-1] if task.history else None
    return last is not None and is_in_group(last.error, last.end, group)


def _has_text(machine: Machine, task: TaskRecord, query: TextQuery) -> bool:
    return not query.terms or _text_match(machine, task, query) is not None


def _is_shown_as(task: TaskRecord, states: list[ShownState]) -> bool:
    """Unlike a filter, a search does not count a retrying task as scheduled, blocked or ready."""
    return shown_state(task) in states or (ShownState.WAITING in states and is_waiting(task))


def _text_match(machine: Machine, task: TaskRecord, query: TextQuery) -> TaskSummary | None:
    """Return the summary of a task if it matches the text of a search."""
    call = _call_summary(machine, task)
    shown = _summary(task, call)
    _, _, names = call
    keys = keys_text(None if task.extras is None else task.extras.options)
    return shown if query.matches(shown, names, keys) else None
