"""The invariants of the table, checked by a full scan."""

from collections import Counter
from itertools import pairwise

from raftq.core.limiting.invariants import check_limiter
from raftq.core.state.debounced_calls import DebouncedCalls
from raftq.core.state.refined_states import is_retrying, is_waiting, needed_code
from raftq.core.state.table import Table
from raftq.core.state.values import RESULT_OVERHEAD_BYTES, Values
from raftq.core.tasks.durable import Durable, DurableTasks, bytes_of, failure_bytes
from raftq.core.tasks.outcomes import attempt_bytes, outcome_bytes
from raftq.core.tasks.spill import spilled_bytes
from raftq.core.tasks.task import (
    BLOCKED,
    CANCELLED,
    LEASED,
    READY,
    SCHEDULED,
    UNKNOWN_PAYLOAD_CRC,
    Blocked,
    TaskRecord,
    blocks_resuming,
    is_final,
    is_parked,
    is_resumable,
    is_resuming,
    is_suspended,
    is_untouched,
    line_number_of,
    resuming_number,
)
from raftq.core.tasks.task_store import TaskStore
from raftq.core.tasks.tombstones import ID_BYTES, TOMBSTONE_BYTES
from raftq.protocol.commands import WAITING, OpenWait
from raftq.protocol.fields import FINISHED_STATES, TERMINAL_STATES, TaskState
from raftq.protocol.steps import StepKind, Wait
from raftq.protocol.versions import Since


def check_invariants(table: Table) -> None:
    tasks = list(table.tasks)
    _check_index(table.tasks, tasks)
    _check_counts(table, tasks)
    _check_names(table, tasks)
    _check_lines(table, tasks)
    _check_timers(table, tasks)
    _check_tokens(table, tasks)
    _check_blocked(table, tasks)
    _check_order(table, tasks)
    _check_limits(table, tasks)
    _check_family(table, tasks)
    _check_parents_finish_first(table, tasks)
    _check_results(table.values)
    _check_outcome_sizes(table, [*filter(is_final, tasks)])
    retrying = Counter(task.queue for task in tasks if is_retrying(task))
    assert table.retrying.by_queue == retrying, "retrying tasks are miscounted"
    waiting = Counter(task.queue for task in tasks if is_waiting(task))
    assert table.waiting.by_queue == waiting, "waiting tasks are miscounted"
    assert {*table.needing_code} == {x.sequence for x in tasks if needed_code(x)}, "a stale index"
    _check_resumable(table, tasks)
    _check_durable(table, tasks)
    _check_debounced(table, tasks)
    _check_feeds(table, tasks)
    live = [task for task in tasks if not is_final(task)]
    assert table.live_tasks == len(live), "live tasks are miscounted"
    assert table.live_payload_bytes == sum(task.payload_bytes for task in live)
    assert table.live_attempt_bytes == sum(map(attempt_bytes, live))


def _check_outcome_sizes(table: Table, tasks: list[TaskRecord]) -> None:
    assert table.outcome_bytes == sum(map(outcome_bytes, tasks)), "outcomes are miscounted"
    spilled = sum(spilled_bytes(task.result) for task in tasks)
    assert table.spilled_result_bytes == spilled, "spilled results are miscounted"


def _check_feeds(table: Table, tasks: list[TaskRecord]) -> None:
    table.feeds.check()
    have_ended = {task.sequence: is_final(task) for task in tasks}
    for sequence, feed in table.feeds.by_sequence.items():
        assert have_ended.get(sequence) is feed.has_ended, "a feed does not match its task"


def _check_results(values: Values) -> None:
    assert values.results.keys() <= values.by_key.keys(), "a result has no value"
    results = [values.by_key[key] for key in values.results]
    assert all(a.index <= b.index for a, b in pairwise(results)), "results are out of order"
    size_bytes = sum(each.size_bytes + RESULT_OVERHEAD_BYTES for each in results)
    assert values.result_bytes == size_bytes, "the bytes of results are miscounted"
    spilled = sum(spilled_bytes(each.value) for each in values.by_key.values())
    assert values.spilled_bytes == spilled, "spilled values are miscounted"


def _check_index(index: TaskStore, tasks: list[TaskRecord]) -> None:
    stored = len(index.rows) + len(index.objects) + len(index.packed_outcomes)
    assert len(tasks) == len(index) == stored, "tasks are miscounted"
    for task in index.packed_outcomes:
        found = index.settled_by(task.token)
        assert found is not None and found.id == task.id, "an outcome is not found by its token"
    sequences = [task.sequence for task in tasks]
    last = sequences[-1] if sequences else 0
    assert index.sequences_after(0, last, last) == sequences, "a search would miss a task"
    for before, after in pairwise(tasks):
        assert before.sequence < after.sequence, "a task is kept twice"
    for task in tasks:
        assert index.find(task.id) == task.sequence, "a task is not found by its id"
        assert is_untouched(task) or task.sequence not in index.rows, "a packed row loses data"
        assert not (task.ready_at_ms and is_untouched(task)), "a packed row loses the ready time"
    tombstones = b"".join(index.tombstones.rows())
    assert len(tombstones) == TOMBSTONE_BYTES * len(index.tombstones), "tombstones are miscounted"
    for at in range(0, len(tombstones), TOMBSTONE_BYTES):
        found = index.find_tombstoned(tombstones[at : at + ID_BYTES])
        assert found is not None, "a tombstone is not found by its task's id"
        token = found.token
        assert not token or index.tombstones.task_of(token), "a tombstone is not found by its token"


def _check_counts(table: Table, tasks: list[TaskRecord]) -> None:
    """The conservation law: every task ever enqueued is in exactly one state."""
    counted: Counter[tuple[str, TaskState | None]] = Counter()
    for task in tasks:
        if is_final(task) and task.payload_crc == UNKNOWN_PAYLOAD_CRC:
            continue  # It was recalled, and its counts may have gone with a deleted queue.
        counted[task.queue, task.state] += 1
    for queue in table.queues.values():
        assert table.queue_names[queue.number : queue.number + 1] == [queue.name], (
            f"{queue.name} has a different number in queue_names"
        )
        assert queue.enqueued == sum(queue.counts.values()), f"{queue.name} lost a task"
        for each, count in queue.counts.items():
            kept = counted[queue.name, each]
            matches = kept <= count if each in TERMINAL_STATES else kept == count
            assert matches, f"{queue.name} counts {count} {each} tasks and holds {kept}"
        own = [task for task in tasks if task.queue == queue.name]
        indexed = table.tasks.by_queue.after(queue.name, 0, table.last_sequence, len(tasks) + 1)
        assert indexed == [task.sequence for task in own], f"the index of {queue.name} is wrong"
        held = sum(task.payload_bytes for task in own if not is_final(task))
        assert queue.payload_bytes == held, f"{queue.name} miscounts its payload bytes"
        is_needed = any(not is_final(task) for task in own)
        assert not (queue.is_deleted and is_needed), f"{queue.name} is deleted, with tasks in it"
        resumable = sum(map(is_resumable, own))
        assert queue.resumable == resumable, f"{queue.name} miscounts its resumable tasks"
        leased = sum(x.lease is not None and x.token not in table.slotless_tokens for x in own)
        assert queue.leased == leased, f"{queue.name} miscounts its leases"


def _check_names(table: Table, tasks: list[TaskRecord]) -> None:
    """The name of every unfinished task is counted, so its number cannot be reused."""
    named = [task for task in tasks if task.label.name and not is_final(task)]
    unfinished = Counter(task.label.name for task in named)
    dead = Counter(task.label.name for task in named if task.state is TaskState.DEAD)
    for each in table.tasks.names.rows():
        assert each.unfinished == unfinished.pop(each.name, 0), f"{each.name} miscounts its tasks"
        assert each.dead == dead[each.name], f"{each.name} miscounts its dead tasks"
    assert not unfinished, "the name of an unfinished task is not counted"


def _check_lines(table: Table, tasks: list[TaskRecord]) -> None:
    by_number = {line_number_of(task): task for task in tasks if task.state is READY}
    in_line: set[int] = set()
    for queue in table.queues.values():
        sequences = list(queue)
        assert queue.ready == len(sequences), f"{queue.name} miscounts its line"
        for sequence in sequences:
            task = by_number.get(sequence)
            assert task is not None and task.queue == queue.name and sequence not in in_line
            in_line.add(sequence)
    ready = sum(task.state is READY for task in tasks)
    assert len(in_line) == ready, "a ready task is in no line"


def _check_timers(table: Table, tasks: list[TaskRecord]) -> None:
    to_notify = {task.sequence for task in table.to_notify}
    for task in tasks:
        is_held = task.lease is not None
        assert is_held or task.state is not LEASED, "a leased task without a lease"
        assert not is_held or task.state in (LEASED, CANCELLED), "a lease without its state"
        assert not task.is_kept or is_final(task), "an outcome of an unfinished task"
        is_needed = is_held or task.children or task.sequence in to_notify
        is_needed = is_needed or task.id in table.durable.pins or task.id in table.held
        assert not is_final(task) or task.is_kept or is_needed, "a task would never be evicted"
    leases = sum(task.lease is not None for task in tasks)
    assert table.lease_timers.live == leases, "a lease has no timer"
    scheduled = sorted(table.start_timers)
    assert scheduled == [task.sequence for task in tasks if task.state is SCHEDULED], "no timer"
    ends = sum(task.extras is not None and task.extras.wait_timer_ms > 0 for task in tasks)
    assert table.wait_timers.live == ends, "an expiry has no timer"
    kept = [task.sequence for task in tasks if task.is_kept]
    assert len(table.outcomes) == len(kept), "outcomes are miscounted"
    retained = [sequence for sequence, _ in table.outcomes.usual()]
    retained += [task.sequence for _, task in table.outcomes.timed()]
    assert sorted(retained) == kept, "another task is retained"
    assert all(map(table.tasks.find, table.held)), "a held task was evicted"


def _check_tokens(table: Table, tasks: list[TaskRecord]) -> None:
    for token, task in table.by_token.items():
        assert token == task.token <= table.last_token, "a token points to another lease's task"
        kept = table.tasks.objects.get(task.sequence)
        assert kept is task, "a token points to an evicted task"
    leased = sum(task.state is LEASED for task in tasks)
    held = sum(task.state is LEASED for task in table.by_token.values())
    assert leased == held, "a leased task cannot be settled"


def _check_blocked(table: Table, tasks: list[TaskRecord]) -> None:
    for task in tasks:
        by = None if task.extras is None else task.extras.blocked_by
        assert (task.state is BLOCKED) == (by is not None or is_parked(task)), "blocked by nothing"
        if task.extras is None:
            continue
        if by is Blocked.UNCONFIRMED:
            assert task.extras.confirm_by_ms > 0, "would never be confirmed or expire"
        if by is Blocked.PARENTS:
            assert task.extras.waits_for, "blocked by finished parents"
        if by is Blocked.ORDER_KEY:
            holder = table.order_keys.holder(task.extras.options.order_key or "")
            assert holder not in (0, task.sequence), "blocked by a key that no other task holds"


def _check_order(table: Table, tasks: list[TaskRecord]) -> None:
    """Every task that is queued for an order key is unfinished or still has a lease."""
    by_sequence = {task.sequence: task for task in tasks}
    for key, sequences in table.order_keys:
        for sequence in sequences:
            task = by_sequence[sequence]
            assert task.extras is not None and task.extras.options.order_key == key
            assert task.state not in FINISHED_STATES or task.lease is not None, (
                "a key is held for ever"
            )
        for sequence in sequences[1:]:
            state_of = by_sequence[sequence].state
            assert state_of in WAITING, "two tasks of an order key run"


def _check_limits(table: Table, tasks: list[TaskRecord]) -> None:
    live = {task.sequence for task in tasks if not is_final(task)}
    assert table.secret_places.by_sequence.keys() <= live, "a finished task has secret places"
    assert table.slotless_tokens <= {x.token for x in tasks if x.lease}, "a slotless lease ended"
    check_limiter(table.limiter, tasks, table.slot_holders(), table.wall_now_ms)


def _check_family(table: Table, tasks: list[TaskRecord]) -> None:
    """Parents and children refer to each other, and a finished one is due to be unlinked."""
    by_sequence = {task.sequence: task for task in tasks}
    to_notify = {task.sequence for task in table.to_notify}
    for task in tasks:
        for sequence in task.children or ():
            child = by_sequence[sequence]
            assert child.extras is not None
            is_ended = is_final(child) and child.lease is None
            assert not is_ended or sequence in to_notify, "a finished child is still linked"
            options = child.extras.options
            assert task.id in options.depends_on or (
                options.confirm_within_ms and options.unique_key
            ), "a task has a parent that it neither declared nor replaced"
            assert task.sequence in child.extras.parents, "a child lacks the link to its parent"
        if task.extras is None:
            continue
        parents = task.extras.parents
        assert list(parents) == sorted(set(parents), reverse=True), "parents are out of order"
        for sequence in parents:
            assert task.sequence in (by_sequence[sequence].children or ()), (
                "a parent lacks the link to its child"
            )
        for sequence in task.extras.waits_for:
            assert sequence in parents, "waits for a task that is not a parent"
            is_waiting = not is_final(by_sequence[sequence])
            assert is_waiting or sequence in to_notify, "waits for a finished parent"


def _check_parents_finish_first(table: Table, tasks: list[TaskRecord]) -> None:
    """No attempt can start while a parent is unfinished, even if that parent had failed before."""
    to_notify = {task.sequence for task in table.to_notify}
    queued_for_keys = {each for _, sequences in table.order_keys for each in sequences}
    for task in tasks:
        extras = task.extras
        if extras is None or is_final(task):
            continue
        if extras.waits_for and task.state in WAITING and not is_suspended(task):
            is_held_back = extras.blocked_by in (Blocked.PARENTS, Blocked.UNCONFIRMED)
            # A prepared task in its check queue has a `home.queue`. The check ignores parents.
            assert is_held_back or extras.home.queue, "a task can start before its parents finish"
            assert task.sequence not in queued_for_keys, "a task can block its parent's order key"
        if table.entry_version >= Since.RETRIED_PARENTS:
            for sequence in sorted(set(extras.parents) - extras.waits_for - to_notify):
                has_finished = table.tasks.objects[sequence].state in FINISHED_STATES
                assert has_finished, "a task does not wait for an unfinished parent"


def _check_resumable(table: Table, tasks: list[TaskRecord]) -> None:
    assert sorted(table.resumable) == [task.sequence for task in tasks if is_resumable(task)]
    to_notify = {task.sequence for task in table.to_notify}
    for task in table.resumable.values():
        assert task.state is CANCELLED and task.extras is not None
        parents = [table.tasks.objects[each] for each in task.extras.waits_for]
        has_reason = any(blocks_resuming(x, task) or x.sequence in to_notify for x in parents)
        assert has_reason, "a task stays cancelled although no parent has failed"


def _check_durable(table: Table, tasks: list[TaskRecord]) -> None:
    expected = DurableTasks()
    for task in tasks:
        if (durable := task.durable) is None:
            continue
        expected.add(task.sequence, durable)
        assert not is_final(task), "a finished task keeps its steps"
        assert durable.step_bytes == sum(map(bytes_of, durable.steps)), "steps are miscounted"
        assert len({x.name for x in durable.steps}) == len(durable.steps), "a step is there twice"
        _check_failures(durable)
        _check_children(table, durable)
        assert not durable.is_resuming or task.lease is None, "a leased task is still resuming"
        if (wait := durable.wait) is not None:
            assert task.state is SCHEDULED, "a task waits and is not suspended"
            assert all(x.name not in wait.signals for x in durable.signals), "a signal was missed"
            children = durable.children or {}
            parts: list[Wait | OpenWait] = [each for _, each in durable.awaited()]
            for part in parts or [wait]:
                unfinished = [children[x] is None for x in part.tasks]
                is_waiting = all(unfinished) if part.is_first else any(unfinished)
                assert is_waiting or not part.tasks, "a missed wake-up"
        names = {x.name for x in durable.open_waits} - {x.name for x in durable.steps}
        assert len(names) == len(durable.open_waits), "an open wait is repeated or has ended"
        assert wait or not durable.awaited(), "a task that is not suspended awaits something"
        assert durable.wake_at_ms(task.not_before_at_ms) == task.not_before_at_ms, "a missed timer"
    for rows in table.signal_keys.buckets.values():
        assert table.signal_keys.receiver(rows[-32:-16]) == rows[-16:], "a signal key is misplaced"
    requests = [task.durable.cancellation for task in tasks if task.durable is not None]
    graces = sum(1 for request in requests if request is not None and request.by_ms)
    assert table.grace_timers.live == graces, "a grace period has no timer"
    assert table.durable.size_bytes == expected.size_bytes, "durable tasks are miscounted"
    assert table.durable.watchers == expected.watchers, "watchers are out of date"
    assert table.durable.pins == expected.pins, "pins are out of date"
    assert table.durable.pinned_bytes == expected.pinned_bytes, "pins are miscounted"
    resuming = [(x.queue, resuming_number(x)) for x in tasks if x.state is READY and is_resuming(x)]
    indexed = [(name, x) for name, queue in table.queues.items() for x in queue.resuming]
    assert sorted(indexed) == sorted(resuming), "the index of resuming tasks is out of date"


def _check_children(table: Table, durable: Durable) -> None:
    """Check the outcomes that a durable task watches. `read_by` is empty for an unread one."""
    children, pinned = durable.children or {}, durable.pinned or {}
    readers = {"", *(each.name for each in durable.steps if each.kind is StepKind.TASKS)}
    for task_id, arrival in (durable.arrivals or {}).items():
        assert children[task_id] is not None, "an unfinished task has arrived"
        assert arrival.read_by in readers, "an outcome is fixed by a wait that is not recorded"
    assert durable.pinned_bytes == sum(pinned.values()), "pinned results are miscounted"
    assert all(table.tasks.find(each) for each in pinned), "a pinned task was evicted"


def _check_failures(durable: Durable) -> None:
    failures = durable.failures or {}
    assert all(at == each.position for at, each in failures.items()), "a failure is misplaced"
    replayed = sum(each.is_replayed for each in failures.values())
    assert durable.replayed_failures == replayed, "replayed failures are miscounted"
    note_bytes = sum(len(each.note) for each in durable.steps)
    note_bytes += sum(map(failure_bytes, failures.values()))
    assert durable.note_bytes == note_bytes, "notes are miscounted"
    assert durable.wait or not (durable.wait_position or durable.wait_note), "a wait left its note"


def _check_debounced(table: Table, tasks: list[TaskRecord]) -> None:
    expected, numbers = DebouncedCalls(), set[int]()
    for task in tasks:
        if task.extras is None or task.extras.debounce is None:
            continue
        expected.update(task)
        if not is_final(task):
            assert line_number_of(task) not in numbers, "two calls have one position"
            numbers.add(line_number_of(task))
        is_outdated = task.extras.outdated_by is not None
        assert not is_outdated or task.state in FINISHED_STATES, "a call runs after a newer one"
    assert vars(table.debounced) == vars(expected), "the index of debounced tasks is out of date"
