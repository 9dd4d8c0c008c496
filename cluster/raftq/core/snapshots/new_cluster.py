"""A state that becomes the beginning of another cluster: what was granted in the old one is void.

The old cluster may have gone on after the backup, and its workers may still run. Here none of them
can settle anything: every token of a task that is not over is forgotten, and the next one is far
beyond those that the old cluster can have granted since. How far depends on the new cluster's id
too, so that two clusters restored from one backup do not grant the same tokens either. A report
that ended a task before the backup, and is repeated here, is answered as it was.
"""

from msgspec import structs

from raftq.core.commands import settle
from raftq.core.commands.lease import set_queue_timer
from raftq.core.state.table import Table
from raftq.core.tasks.task import LEASED, Task
from raftq.protocol import limits
from raftq.protocol.fields import OVER
from raftq.protocol.versions import ENTRY_VERSION_THAT_REMEMBERS


def begin_new_cluster(table: Table, cluster_id: str) -> None:
    """Turn a state into the first one of another cluster; see `Machine.begin_new_cluster`.

    Held leases end as if they had been given back: no attempt is burnt, and the tasks stand before
    those that came after them. Both clocks go on from where they stood.
    """
    table.cluster_id = cluster_id
    skipped = limits.TOKENS_SKIPPED_BY_RESTORE
    table.last_token += skipped + int(cluster_id, 16) % (skipped // 2)
    table.lease_requests.forget_all()
    for kept in table.values.rows():  # The new log counts from its own beginning.
        table.values.put(structs.replace(kept, index=1))
    table.by_token.clear()
    ended = _ended(table)
    state_hash = table.hash
    for task in sorted(table.tasks.objects.values(), key=lambda each: each.sequence):
        if task.state is LEASED:
            settle.void_lease(table, task)
        elif task.lease is not None:
            settle.settle_cancelled(table, task)
        if task.token not in ended:
            task.released_by = None
    table.by_token.update(ended)
    table.hash = state_hash
    table.events.clear()
    for name in table.became_ready:  # A queue that gained tasks may lack a token for them.
        set_queue_timer(table, table.queues[name])
    table.became_ready.clear()


def _ended(table: Table) -> dict[int, Task]:
    """Return the tasks that a report ended, by token."""
    if table.entry_version < ENTRY_VERSION_THAT_REMEMBERS:
        return {}
    return {
        task.token: task
        for task in table.tasks.objects.values()
        if task.state in OVER and task.lease is None and task.released_by is not None
    }
