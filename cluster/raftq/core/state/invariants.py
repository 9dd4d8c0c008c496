"""What must hold of every table, checked by a full scan."""

from collections import Counter
from itertools import pairwise

from raftq.core.state.table import Table
from raftq.core.tasks.task import (
    BLOCKED,
    CANCELLED,
    DEAD,
    LEASED,
    READY,
    SCHEDULED,
    Blocked,
    Task,
    is_untouched,
)
from raftq.core.tasks.task_store import TaskStore
from raftq.core.tasks.tombstones import ID_BYTES, TOMBSTONE_BYTES
from raftq.protocol.commands import WAITING
from raftq.protocol.fields import OVER, OVER_FOR_GOOD, TaskState


def check_invariants(table: Table) -> None:
    """Check a state; see `Machine.check_invariants`."""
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
    live = [task for task in tasks if task.state not in OVER_FOR_GOOD]
    assert table.live_tasks == len(live), "live tasks are miscounted"
    assert table.live_payload_bytes == sum(task.payload_bytes for task in live)


def _check_index(index: TaskStore, tasks: list[Task]) -> None:
    """Every task is kept once, as an object or as a row, and is found by its id."""
    assert len(tasks) == len(index) == len(index.rows) + len(index.objects), "tasks are miscounted"
    sequences = [task.sequence for task in tasks]
    last = sequences[-1] if sequences else 0
    assert index.sequences_after(0, last, last) == sequences, "a search would miss a task"
    for before, after in pairwise(tasks):
        assert before.sequence < after.sequence, "a task is kept twice"
    for task in tasks:
        assert index.find(task.id) == task.sequence, "a task is not found by its id"
        assert is_untouched(task) or task.sequence in index.objects, "a row says too little"
    tombstones = b"".join(index.tombstones.rows())
    assert len(tombstones) == TOMBSTONE_BYTES * len(index.tombstones), "tombstones are miscounted"
    for at in range(0, len(tombstones), TOMBSTONE_BYTES):
        found = index.find_over(tombstones[at : at + ID_BYTES])
        assert found is not None, "a tombstone is not found by its task's id"
        token = found.token
        assert not token or index.tombstones.task_of(token), "a tombstone is not found by its token"


def _check_counts(table: Table, tasks: list[Task]) -> None:
    """The conservation law: every task ever enqueued is in exactly one state."""
    counted: dict[tuple[str, TaskState | None], int] = {}
    for task in tasks:
        counted[task.queue, task.state] = counted.get((task.queue, task.state), 0) + 1
    for queue in table.queues.values():
        assert table.queue_names[queue.number : queue.number + 1] == [queue.name], (
            f"{queue.name} has another number than its tasks say"
        )
        assert queue.enqueued == sum(queue.counts.values()), f"{queue.name} lost a task"
        for each, count in queue.counts.items():
            kept = counted.get((queue.name, each), 0)
            matches = kept <= count if each in OVER_FOR_GOOD else kept == count
            assert matches, f"{queue.name} counts {count} {each} tasks and holds {kept}"
        own = [task for task in tasks if task.queue == queue.name]
        held = sum(task.payload_bytes for task in own if task.state not in OVER_FOR_GOOD)
        assert queue.payload_bytes == held, f"{queue.name} miscounts its payload bytes"
        is_needed = any(task.state not in OVER_FOR_GOOD for task in own)
        assert not (queue.is_deleted and is_needed), f"{queue.name} is deleted, with tasks in it"
        leased = sum(task.lease is not None for task in own)
        assert queue.leased == leased, f"{queue.name} miscounts its leases"


def _check_names(table: Table, tasks: list[Task]) -> None:
    """The name of every unfinished task is counted, so its number is given to no other."""
    named = [task for task in tasks if task.label.name and task.state not in OVER_FOR_GOOD]
    unfinished = Counter(task.label.name for task in named)
    dead = Counter(task.label.name for task in named if task.state is TaskState.DEAD)
    for each in table.tasks.names.rows():
        assert each.unfinished == unfinished.pop(each.name, 0), f"{each.name} miscounts its tasks"
        assert each.dead == dead[each.name], f"{each.name} miscounts its dead tasks"
    assert not unfinished, "the name of an unfinished task is forgotten"


def _check_lines(table: Table, tasks: list[Task]) -> None:
    """Every ready task stands in line once."""
    by_sequence = {task.sequence: task for task in tasks}
    in_line: set[int] = set()
    for queue in table.queues.values():
        sequences = list(queue)
        assert queue.ready == len(sequences), f"{queue.name} miscounts its line"
        for sequence in sequences:
            task = by_sequence[sequence]
            assert task.state is READY and task.queue == queue.name and sequence not in in_line
            in_line.add(sequence)
    ready = sum(task.state is READY for task in tasks)
    assert len(in_line) == ready, "a ready task stands in no line"


def _check_timers(table: Table, tasks: list[Task]) -> None:
    """Every lease, start, end and outcome has its instant."""
    to_notify = {task.sequence for task in table.to_notify}
    for task in tasks:
        is_held = task.lease is not None
        assert is_held or task.state is not LEASED, "a leased task without a lease"
        assert not is_held or task.state in (LEASED, CANCELLED), "a lease without its state"
        is_over = task.state in OVER_FOR_GOOD
        assert not task.is_kept or is_over, "an outcome of a task that is not over"
        is_needed = is_held or task.children or task.sequence in to_notify
        assert not is_over or task.is_kept or is_needed, "never forgotten"
    leases = sum(task.lease is not None for task in tasks)
    assert table.lease_timers.live == leases, "a lease has no timer"
    scheduled = sorted(table.start_timers)
    assert scheduled == [task.sequence for task in tasks if task.state is SCHEDULED], "no timer"
    ends = sum(task.extras is not None and task.extras.wait_timer_ms > 0 for task in tasks)
    assert table.wait_timers.live == ends, "an end has no timer"
    assert len(table.outcomes) == sum(task.is_kept for task in tasks), "outcomes are miscounted"


def _check_tokens(table: Table, tasks: list[Task]) -> None:
    for token, task in table.by_token.items():
        assert token == task.token <= table.last_token, "a token points to another lease's task"
        kept = table.tasks.objects.get(task.sequence)
        assert kept is task, "a token points to a forgotten task"
    leased = sum(task.state is LEASED for task in tasks)
    held = sum(task.state is LEASED for task in table.by_token.values())
    assert leased == held, "a leased task cannot be settled"


def _check_blocked(table: Table, tasks: list[Task]) -> None:
    """A blocked task waits for something that is really there."""
    for task in tasks:
        by = None if task.extras is None else task.extras.blocked_by
        assert (task.state is BLOCKED) == (by is not None), "blocked by nothing"
        if task.extras is None:
            continue
        if by is Blocked.UNCONFIRMED:
            assert task.extras.confirm_by_ms > 0, "would never be confirmed or expire"
        if by is Blocked.PARENTS:
            assert task.extras.waits_for, "blocked by parents that are over"
        if by is Blocked.ORDER_KEY:
            holder = table.order_keys.holder(task.extras.options.order_key or "")
            assert holder not in (0, task.sequence), "blocked by a key that nobody else holds"


def _check_order(table: Table, tasks: list[Task]) -> None:
    """Whoever has a place in the line of an order key is not over, or still runs."""
    by_sequence = {task.sequence: task for task in tasks}
    for key, sequences in table.order_keys:
        for sequence in sequences:
            task = by_sequence[sequence]
            assert task.extras is not None and task.extras.options.order_key == key
            assert task.state not in OVER or task.lease is not None, "a key is held for ever"
        for sequence in sequences[1:]:
            state_of = by_sequence[sequence].state
            assert state_of in WAITING, "two tasks of an order key run"


def _check_limits(table: Table, tasks: list[Task]) -> None:
    """Leases and parked tasks of a limit key are counted, and none has more than its cap."""
    leased: dict[str, int] = {}
    parked: dict[str, int] = {}
    for task in tasks:
        extras = task.extras
        if extras is None or (key := extras.options.limit_key) is None:
            continue
        if task.lease is not None and extras.home_queue is None:
            leased[key] = leased.get(key, 0) + 1
        if extras.blocked_by is Blocked.LIMIT_KEY:
            parked[key] = parked.get(key, 0) + 1
    statuses = {each.key: each for each in table.limit_keys.statuses()}
    for key in leased.keys() | parked.keys():
        assert key in statuses, f"limit key {key} is not known"
    for key, status in statuses.items():
        assert status.leased == leased.get(key, 0), f"limit key {key} miscounts its leases"
        assert status.parked == parked.get(key, 0), f"limit key {key} miscounts who waits"


def _check_family(table: Table, tasks: list[Task]) -> None:
    """Parents and children know each other, and who is over is no relative, or is to tell it."""
    by_sequence = {task.sequence: task for task in tasks}
    to_notify = {task.sequence for task in table.to_notify}
    for task in tasks:
        for sequence in task.children or ():
            child = by_sequence[sequence]
            assert child.extras is not None
            is_over = child.state in OVER_FOR_GOOD and child.lease is None
            assert not is_over or sequence in to_notify, "a child is over"
            assert task.id in child.extras.options.depends_on
            assert task.sequence in child.extras.parents, "a child that knows no parent"
        if task.extras is None:
            continue
        parents = task.extras.parents
        assert parents == sorted(set(parents), reverse=True), "parents in disorder"
        for sequence in parents:
            assert task.sequence in (by_sequence[sequence].children or ()), "unknown to a parent"
        for sequence in task.extras.waits_for:
            assert sequence in parents, "waits for a task that is no parent"
            is_waiting = by_sequence[sequence].state in (*WAITING, LEASED, DEAD)
            assert is_waiting or sequence in to_notify, "waits for a parent that is over"
