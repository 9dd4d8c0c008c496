"""Advances both clocks and processes the timers that are due."""

from raftq.core.commands import deleted_queues, readiness, recall, settle, task_end, values
from raftq.core.state.table import Table
from raftq.core.tasks.task import DEAD, EXPIRED, TaskRecord
from raftq.protocol import limits
from raftq.protocol.versions import Since


def advance(table: Table, lease_advance_ms: int, wall_at_ms: int) -> None:
    """Advance both clocks and process everything that is due, in a fixed order.

    Most kinds of timer have a limit per entry. The leader keeps proposing entries while anything is
    due, and those process the rest.
    """
    table.lease_now_ms += lease_advance_ms
    table.wall_now_ms = max(table.wall_now_ms, wall_at_ms)
    table.children_left = limits.CHILDREN_PER_ENTRY_MAX
    table.unlinks_left = limits.TIES_PER_ENTRY_MAX
    while (leased := table.lease_timers.pop_due(table.lease_now_ms)) is not None:
        settle.run_out(table, leased)
        table.may_pause()
    if table.wait_timers.live:
        _end_waits(table)
    if table.grace_timers.live:
        _end_grace_periods(table)
    started = 0
    while started < limits.DUE_PER_ENTRY_MAX and (
        sequence := table.start_timers.pop_due(table.wall_now_ms)
    ):
        _start(table, sequence)
        started += 1
        table.may_pause()
    table.limiter.advance()
    if table.queue_timers.heap or table.unique_keys.ends:
        _free_limits(table)
    if table.to_notify:
        task_end.notify_relatives(table)
    if table.held:
        recall.release_held(table)
    task_end.evict_old(table, limits.RESULTS_KEPT_MAX)
    if table.outcomes.can_pack:
        task_end.pack_outcomes(table)
    if table.tasks.eviction_candidates and table.entry_version >= Since.QUEUE_INDEX:
        deleted_queues.evict_unreferenced(table)
    if table.values.by_key:
        values.remove_expired(table)
    if table.values.released.buckets:
        table.values.released.remove_expired(table.wall_now_ms)
    table.lease_requests.evict_idle(table.lease_now_ms)
    table.stored_responses.evict_old(table.lease_now_ms)


def _end_waits(table: Table) -> None:
    for _ in range(limits.DUE_PER_ENTRY_MAX):
        waiting = table.wait_timers.pop_due(table.wall_now_ms)
        if waiting is None:
            return
        _end_wait(table, waiting)
        table.may_pause()


def _end_wait(table: Table, task: TaskRecord) -> None:
    """Expire a waiting task, or move one that was not confirmed in time to its check queue."""
    extras = task.extras
    assert extras is not None
    extras.wait_timer_ms = 0
    table.take_out(task)
    check_queue = extras.options.check_queue
    is_expired = 0 < extras.expires_at_ms <= table.wall_now_ms
    if is_expired or check_queue is None:
        task_end.end(table, task, EXPIRED)
        return
    extras.confirm_by_ms = 0
    table.set_home_queue(task, task.queue)
    extras.set_home_start(task.not_before_at_ms)
    task.not_before_at_ms = 0
    table.move(task, check_queue)
    readiness.place(table, task)


def _end_grace_periods(table: Table) -> None:
    """Cancel the tasks that have not cleaned up in time. A dead one waits for an operator."""
    for _ in range(limits.DUE_PER_ENTRY_MAX):
        task = table.grace_timers.pop_due(table.wall_now_ms)
        if task is None:
            return
        assert task.durable is not None and task.durable.cancellation is not None
        task.durable.cancellation.by_ms = 0  # No timer is running any more.
        table.mix(task.sequence)
        if task.state is not DEAD:
            task_end.cancel(table, task)
        table.may_pause()


def _start(table: Table, sequence: int) -> None:
    task = table.tasks.get(sequence)
    if task.extras is None and task.durable is None:
        table.put_ready(task, at_front=False)
        table.tasks.write_state(task)
    else:
        readiness.place(table, task)


def _free_limits(table: Table) -> None:
    """Wake the queues that waited for a rate token, and release expired unique keys."""
    while (name := table.queue_timers.pop_due(table.wall_now_ms)) is not None:
        table.became_ready[name] = None
    for key in table.unique_keys.release_expired(table.wall_now_ms):
        table.mix_string(key)
