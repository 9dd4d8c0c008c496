"""Runs every query of the state machine, to check that no query affects later log entries."""

from contextlib import suppress
from itertools import islice

from raftq.core.machine import Machine
from raftq.protocol.errors import Conflict
from raftq.protocol.options import DEBOUNCE_PREFIX, NewTask, TaskFilter
from raftq.protocol.replies import Leased, LeasedTask


def read_everything(machine: Machine, sample_size: int) -> None:
    """Run every query that does not read a payload from disk, and discard the results.

    Args:
        machine: The state machine to query. It may be paused in the middle of an entry.
        sample_size: How many queues, tasks and values get the queries that take one of them.
    """
    machine.names()
    machine.settings()
    machine.group_table()
    machine.held_tasks()
    machine.leased_records()
    machine.needing_code(sample_size)
    machine.queue_list()
    machine.parked_by_limit()
    list(islice(machine.active_tasks(sample_size), 2))
    machine.holdings()
    machine.queue_counts(["ready", "leased"])
    machine.schedules.statuses()
    machine.schedules.due(machine.wall_now_ms + 60_000)
    machine.bindings.rows()
    machine.values.excess_results(machine.wall_now_ms, 0, kept_bytes=0, kept_ms=0)
    machine.schedules.next_at_ms()
    machine.next_lease_deadline_ms()
    machine.next_wall_due_at_ms()
    machine.newest_tasks_page(TaskFilter(), 0, sample_size)
    for sequence in islice(machine.sequences_before(None, machine.last_sequence + 1), sample_size):
        machine.first_blocker(sequence)
    list(islice(machine.newest(TaskFilter(), machine.last_sequence + 1), sample_size))
    oldest = machine.oldest(TaskFilter(is_waiting=True), 0, machine.last_sequence, None)
    list(islice(oldest, sample_size))
    for key in islice(machine.values.by_key, sample_size):
        machine.values.get(key, machine.wall_now_ms)
    for status in machine.schedules.statuses(None) if machine.may_have_declarations else ():
        machine.is_unlimited(status)
    for queue in machine.queues()[:sample_size]:
        machine.has_queue(queue)
        machine.queue(queue)
        machine.queue_settings(queue)
        machine.queue_limits(queue)
        machine.is_recorded(queue)
        machine.oldest_due_at_ms(queue)
        machine.batch_due_at_ms(queue, sample_size, 1_000)
        machine.ready_count(queue)
        machine.admitted_parked_count(queue)
        list(machine.next_tasks(queue, sample_size))
        machine.stored_tasks(queue)
        list(islice(machine.sequences_before(queue, machine.last_sequence + 1), sample_size))
        machine.tasks_page(TaskFilter(queue=queue), 0, sample_size)
    for task in list(islice(machine.search(TaskFilter()), sample_size)):
        machine.task(task.id)
        machine.record_of(task.id)
        machine.final_status(task, {})
        machine.why(task.id)
        machine.steps(task.id)
        machine.record_at(task.sequence)
        machine.feeds.position_of(task.sequence)
        machine.resumed_by([task])
        machine.count_resumable([task])
        machine.was_forgotten(task.id)
        machine.queue_of_task(task.id)
        machine.queue_of_lease(task.token)
        leased = Leased([LeasedTask(task.id, task.queue, task.token, 1, b"", 0)])
        machine.add_worker_hints(leased, isolates=True)
        machine.lease_has_ended(task.token)
        with suppress(Conflict):  # The task may have another payload.
            machine.existing_task(task.queue, NewTask(task.id, b""))
        machine.is_awaited(task.id)
        machine.may_be_chosen(task)
        machine.holds_slot(task.token)
        machine.has_signal_key(task.id)
        machine.durable_bytes_of(task.token)
        machine.is_lease_held(task.token)
        machine.record_with_token(task.token)
        machine.ack_may_wait(task.token)
        machine.unwatched(task.token, [task.id])
        if task.lease is not None:
            machine.remembers_request(task.lease.worker, "1")
        if task.extras is not None and (unique_key := task.extras.options.unique_key):
            machine.queue_of_unique_key(unique_key)
        if task.extras is not None and (order_key := task.extras.options.order_key):
            machine.debounced_queues(order_key.removeprefix(DEBOUNCE_PREFIX))
