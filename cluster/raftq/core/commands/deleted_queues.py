"""Evicts deleted queues, so that they stop counting towards the limit on queues.

Stored tasks and tombstones refer to their queues, so a deleted queue keeps its name and number
until the last reference to it is gone.
"""

from raftq.core.state.table import Table


def evict_unreferenced(table: Table) -> None:
    """Evict every deleted queue that nothing refers to. This is the rule from entry version 6 on.

    The candidates differ between a replica that loaded a snapshot and one that did not, but they
    always include every queue that can be evicted, so all replicas evict the same queues.
    """
    candidates = sorted(table.tasks.eviction_candidates)
    table.tasks.eviction_candidates.clear()
    for name in candidates:
        queue = table.queues.get(name)
        if queue is not None and queue.is_deleted and not table.tasks.refers_to(name, queue.number):
            # A dump lists queue numbers only if this count is not zero, and it omits deletions by
            # entries of version 4.
            table.queue_deletions = table.queue_deletions or 1
            table.queue_timers.disarm(name)
            table.became_ready.pop(name, None)
            table.evict_queue(queue)
        table.work += 2
        table.may_pause()


def evict_by_scan(table: Table) -> None:
    """Evict deleted queues as entries of version 5 do, by scanning all tasks and tombstones.

    A waiting row refers only to the queue in which it waits, and that queue is not deleted.
    """
    named: set[str | None] = {name for name, _ in table.queue_timers.rows()}
    named.update(table.became_ready, (task.queue for task in table.to_notify))
    for task in table.tasks.objects_and_outcomes():
        named.update((task.queue, task.moved_from))
        if task.extras is not None:
            named.update((task.extras.home.queue, task.extras.options.check_queue))
        table.work += 1
        table.may_pause()
    for queue in list(table.queues.values()):
        is_referenced = queue.name in named or table.tasks.tombstones.refers_to(queue.number)
        if queue.is_deleted and not is_referenced:
            table.evict_queue(queue)
