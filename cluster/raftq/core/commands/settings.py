"""What operators set: how a queue is run, limits of keys, the quota of the cluster."""

from google_crc32c import value as crc32c
from msgspec import UNSET, structs

from raftq.core.queues.token_bucket import bucket_of
from raftq.core.state.limit_keys import NO_LIMIT
from raftq.core.state.table import Table
from raftq.protocol import codec, limits
from raftq.protocol.commands import SetLimit, SetQueue
from raftq.protocol.errors import Conflict, InvalidRequest
from raftq.protocol.fields import OVER_FOR_GOOD
from raftq.protocol.options import QueueSettings, Quota
from raftq.protocol.replies import Done, Rejected
from raftq.protocol.versions import ENTRY_VERSION_WITH_TOPICS


def set_queue(table: Table, command: SetQueue) -> Done | Rejected:
    """Change settings of a queue."""
    known = table.queues.get(command.queue)
    if known is None and len(table.queues) >= limits.QUEUES_MAX:
        return Rejected(InvalidRequest.code, f"there are {limits.QUEUES_MAX} queues already")
    is_changed = known is None or known.is_deleted
    queue = table.queue_of(command.queue)
    changes = structs.asdict(command.changes)
    new = {name: value for name, value in changes.items() if value is not UNSET}
    if "expires_unused_ms" in new:
        is_changed |= _set_expiry(table, queue.name, new.pop("expires_unused_ms"))
    settings = structs.replace(queue.settings, **new)
    if settings == queue.settings:
        return Done(is_changed, table.index)
    old, now_ms = queue.settings, table.wall_now_ms
    queue.set(settings)
    queue.bucket = bucket_of(queue.bucket, old.rate, settings.rate, now_ms)
    queue.enqueue_bucket = bucket_of(
        queue.enqueue_bucket, old.enqueue_rate, settings.enqueue_rate, now_ms
    )
    table.mix(queue.number, crc32c(codec.encode(settings)))
    if queue.ready:
        table.became_ready[queue.name] = None
    return Done(True, table.index)


def _set_expiry(table: Table, queue: str, unused_ms: int | None) -> bool:
    if table.expiring_queues.get(queue) == unused_ms:
        return False
    if unused_ms is None:
        del table.expiring_queues[queue]
    else:
        table.expiring_queues[queue] = unused_ms
    table.mix(crc32c(queue.encode()), unused_ms or 0)
    return True


def delete_queue(table: Table, name: str) -> Done | Rejected:
    """Delete a queue that nothing needs."""
    queue = table.queues.get(name)
    if queue is None or queue.is_deleted:
        return Done(False, table.index)
    if left := queue.enqueued - sum([queue.counts[each] for each in sorted(OVER_FOR_GOOD)]):
        text = f"queue {name} has unfinished or dead tasks ({left}); cancel or move them first"
        return Rejected(Conflict.code, text)
    table.work += len(table.schedules)
    if users := [row.name for row in table.schedules.rows() if row.schedule.queue == name]:
        text = f"schedule {min(users)} enqueues into {name}; delete or change it first"
        return Rejected(Conflict.code, text)
    queue.set(QueueSettings())
    queue.bucket = queue.enqueue_bucket = None
    queue.is_deleted = True
    table.mix_text(name)
    _set_expiry(table, name, None)
    table.work += len(table.bindings.by_key) // 10
    for binding in table.bindings.of_queue(name):
        table.bindings.remove(binding)
    if table.entry_version >= ENTRY_VERSION_WITH_TOPICS:
        table.queue_deletions += 1
        if not table.queue_deletions % limits.DELETIONS_PER_FORGETTING:
            _forget_queues(table)
    return Done(True, table.index)


def _forget_queues(table: Table) -> None:
    """Free the numbers of deleted queues that nothing names any more.

    A packed row names only the queue in which it waits, and that one is not deleted.
    """
    named: set[str | None] = {name for name, _ in table.queue_timers.rows()}
    named.update(table.became_ready, (task.queue for task in table.to_notify))
    for task in table.tasks.objects.values():
        named.update((task.queue, task.moved_from))
        if task.extras is not None:
            named.update((task.extras.home_queue, task.extras.options.check_queue))
        table.work += 1
        table.may_pause()
    for some in table.tasks.tombstones.queues():
        named.update(some)
        table.work += 1_000
        table.may_pause()
    for queue in list(table.queues.values()):
        if queue.is_deleted and queue.name not in named:
            table.forget_queue(queue)


def set_limit(table: Table, command: SetLimit) -> Done | Rejected:
    """Set or remove the limit of a key; tasks that may go on now do."""
    limit_keys = table.limit_keys
    is_more = command.limit != NO_LIMIT and not limit_keys.is_set(command.key)
    if is_more and limit_keys.is_full:
        return Rejected(InvalidRequest.code, f"there are {limits.LIMITS_MAX} key limits already")
    is_changed = limit_keys.set(command.key, command.limit, table.wall_now_ms)
    if is_changed:
        table.mix_text(command.key)
        table.mix(crc32c(codec.encode(command.limit)))
        table.unpark(limit_keys.unpark_free(command.key, table.wall_now_ms))
    return Done(is_changed, table.index)


def set_quota(table: Table, quota: Quota) -> Done:
    """Set the quota of the cluster."""
    if quota == table.quota:
        return Done(False, table.index)
    old, new = table.quota.enqueue_rate, quota.enqueue_rate
    table.quota_bucket = bucket_of(table.quota_bucket, old, new, table.wall_now_ms)
    table.quota = quota
    table.mix(crc32c(codec.encode(quota)))
    return Done(True, table.index)
