"""Debouncing: a new call of a key replaces the calls that are still waiting.

Runs of one key never overlap, because the key is also the tasks' order key. A call that is running
stays, and is replaced instead of retried if it fails. A task that has recorded steps is in the
middle of its run even while it waits, so it is not replaced unless it dies.

A *line* holds the ready tasks of one queue, priority and fair key. A task that reaches its front
while a limit has no capacity is *parked* in a lane.

A call that is due at once takes over the position of the call that it replaces, so that steady
calls cannot keep a key at the back of its line. A dead call stays dead when newer calls arrive, but
it is replaced instead of retried. See docs/decisions/task-model.md.
"""

from typing import NamedTuple

from msgspec import structs

from raftq.core.commands import readiness, task_end
from raftq.core.limiting.lanes import Lane
from raftq.core.limiting.limiter import Limiter
from raftq.core.state.state_hash import fold_new_object
from raftq.core.state.table import Table
from raftq.core.tasks.task import (
    CANCELLED,
    READY,
    Blocked,
    Debounce,
    TaskExtras,
    TaskRecord,
    has_progressed,
    line_number_of,
    ready_since_ms,
)
from raftq.protocol.commands import WAITING
from raftq.protocol.options import DEBOUNCE_PREFIX, NewTask
from raftq.protocol.versions import Since


class LinePosition(NamedTuple):
    """What a new call inherits from a replaced call that was waiting for a worker."""

    line_number: int
    ready_at_ms: int
    is_in_line: bool
    """Whether the number is still in the new call's line. If not, the call goes to the front."""
    is_parked: bool
    """Whether the replaced call was parked with the same queue, priority and fair key."""
    lane: Lane | None = None
    """The lane in which the number still has its place."""


def supersede(
    table: Table, queue: str, new: NewTask
) -> tuple[NewTask, Debounce, LinePosition | None]:
    """Cancel the waiting calls that the next task replaces, and return that task as it is stored.

    The stored options have no debounce fields, because released clients could not read them. If a
    position is returned, the caller must pass it to `take_position` before the next pause.
    """
    options, now_ms = new.options, table.wall_now_ms
    assert options is not None and options.debounce_key is not None
    key = DEBOUNCE_PREFIX + options.debounce_key
    deadlines = [now_ms + options.debounce_max_ms] if options.debounce_max_ms else []
    wanted_ms = max(now_ms + new.delay_ms, new.not_before_at_ms)
    has_expired = 0 < options.expires_at_ms <= now_ms
    sequences = [] if has_expired else sorted(table.debounced.unfinished.get(key, ()), reverse=True)
    position = None
    for sequence in sequences:
        task = table.tasks.objects[sequence]
        if task.state not in WAITING or has_progressed(task):
            continue
        debounce = _debounce_of(task)
        if debounce.start_by_ms and not (task.failures or task.crashes):
            deadlines.append(debounce.start_by_ms)
        is_overdue = any(each <= now_ms for each in deadlines)
        if sequence == sequences[-1] and (is_overdue or wanted_ms <= now_ms):
            position = _position_for(table, queue, new, task, is_overdue=is_overdue)
        if position is not None and (position.is_in_line or position.is_parked):
            position = position._replace(lane=table.limiter.hand_over(task))
            _extras_of(task).blocked_by = None
        else:
            table.take_out(task)
        _replace(table, task, new.id)
    start_ms = min([wanted_ms, *deadlines])
    stored = structs.replace(options, order_key=key, debounce_key=None, debounce_max_ms=0)
    new = structs.replace(
        new, delay_ms=max(start_ms - now_ms, 0), not_before_at_ms=0, options=stored
    )
    return new, Debounce(min(deadlines, default=0)), position


def _position_for(
    table: Table, queue: str, new: NewTask, older: TaskRecord, *, is_overdue: bool
) -> LinePosition | None:
    """Return the position that `new`, which is due at once, inherits from `older`, or None.

    In the same line, `new` takes the place of `older`, or the front if it has other limits.
    Another line has no equivalent place. There only an overdue call goes to the front, because
    calls that alternate between lines would otherwise never run.
    """
    extras = _extras_of(older)
    waits_for_worker = older.state is READY or extras.blocked_by is Blocked.LIMIT_KEY
    is_only_call_of_key = table.order_keys.count(_key_of(older)) == 1
    if table.entry_version < Since.DEBOUNCE_ORDER or not (waits_for_worker and is_only_call_of_key):
        return None
    assert new.options is not None
    line = (older.queue, older.priority, extras.options.fair_key)
    is_same_line = line == (queue, new.priority, new.options.fair_key)
    if not (is_same_line or is_overdue):
        return None
    is_in_line = is_same_line and older.state is READY
    is_parked = is_same_line and not is_in_line
    return LinePosition(line_number_of(older), ready_since_ms(older), is_in_line, is_parked)


def take_position(table: Table, task: TaskRecord, position: LinePosition) -> None:
    """Fold a new call into the state hash, and make it ready at the position that it inherits."""
    extras = _extras_of(task)
    table.hash = fold_new_object(table.hash, task, extras.options)
    extras.line_number, task.ready_at_ms = position.line_number, position.ready_at_ms
    table.mix(position.line_number, position.ready_at_ms)
    limiter, lane = table.limiter, position.lane
    is_in_lane = lane is not None and isinstance(limiter, Limiter) and limiter.take_over(task, lane)
    if not (position.is_in_line or is_in_lane):
        readiness.place(table, task, at_front=True)
        return
    # The inherited number still has its place, so only the state changes.
    table.order_keys.enter(_key_of(task), task.sequence)
    if position.is_in_line:
        table.change(task, READY)
        table.became_ready[task.queue] = None
    else:
        table.put_blocked(task, Blocked.LIMIT_KEY)
    table.set_wait_timer(task)


def start(table: Table, task: TaskRecord, debounce: Debounce) -> None:
    """Register the task that was created from the result of `supersede`."""
    _extras_of(task).debounce = debounce
    table.mix(debounce.start_by_ms)
    table.debounced.update(task)


def replace_if_superseded(table: Table, task: TaskRecord) -> bool:
    """Cancel a task that would run again later if a newer call waits. Return whether one does."""
    extras = task.extras
    if extras is None or extras.debounce is None or has_progressed(task):
        return False
    if newer := _newer_unfinished_call(table, task):
        _replace(table, task, newer)
    return newer is not None


def replace_if_outdated(table: Table, task: TaskRecord) -> bool:
    """Cancel a dead task whose retry would follow a newer call. Return whether it would."""
    if newer := newer_call(table, task):
        _replace(table, task, newer)
    return newer is not None


def newer_call(table: Table, dead: TaskRecord) -> bytes | None:
    """Return the id of a newer call of a dead task's key that is unfinished or has started."""
    extras = dead.extras
    if extras is None or extras.debounce is None or table.entry_version < Since.DEBOUNCE_ORDER:
        return None
    return _newer_unfinished_call(table, dead) or extras.outdated_by


def outdate_dead_calls(table: Table, started: TaskRecord) -> None:
    """Record in the older dead calls of a key that a newer call has started.

    A dead call is kept indefinitely, so it may be retried long after the newer one was evicted.
    """
    if table.entry_version < Since.DEBOUNCE_ORDER:
        return
    for sequence in sorted(table.debounced.dead.get(_key_of(started), ())):
        if sequence < started.sequence:
            dead = table.tasks.objects[sequence]
            _extras_of(dead).outdated_by = started.id
            table.debounced.update(dead)
            table.mix(sequence, started.sequence)
            table.work += 3


def outdate_after_upgrade(table: Table) -> None:
    """Mark dead debounced calls as outdated if a newer call started before the upgrade."""
    if not table.debounced.dead:
        return
    for task in reversed(table.tasks.all_objects()):  # So `outdated_by` is the newest such call.
        has_started = task.token != 0  # The first lease assigns a fencing token.
        if has_started and task.extras is not None and task.extras.debounce is not None:
            outdate_dead_calls(table, task)
        table.work += 1
        table.may_pause()


def _newer_unfinished_call(table: Table, task: TaskRecord) -> bytes | None:
    newest = max(table.debounced.unfinished.get(_key_of(task), ()), default=0)
    return table.tasks.objects[newest].id if newest > task.sequence else None


def _extras_of(task: TaskRecord) -> TaskExtras:
    assert task.extras is not None
    return task.extras


def _key_of(task: TaskRecord) -> str:
    return _extras_of(task).options.order_key or ""


def _debounce_of(task: TaskRecord) -> Debounce:
    assert task.extras is not None and task.extras.debounce is not None
    return task.extras.debounce


def _replace(table: Table, task: TaskRecord, by: bytes) -> None:
    _debounce_of(task).replaced_by = by
    task_end.end(table, task, CANCELLED)
