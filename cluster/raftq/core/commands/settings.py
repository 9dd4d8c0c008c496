"""Commands that change queue settings and the cluster's quota."""

from google_crc32c import value as crc32c
from msgspec import UNSET, structs

from raftq.core.commands import deleted_queues, task_end, task_limits
from raftq.core.queues.token_bucket import bucket_of
from raftq.core.state.table import Table
from raftq.protocol import limits
from raftq.protocol.commands import GroupSetQueue, SetQueue
from raftq.protocol.errors import Conflict, InvalidRequest
from raftq.protocol.fields import TERMINAL_STATES
from raftq.protocol.options import QueueSettings, Quota
from raftq.protocol.replies import Done, Rejected
from raftq.protocol.versions import Since
from raftq.protocol.wire import codec


def set_queue(table: Table, command: SetQueue) -> Done | Rejected:
    """Change the settings of a queue. Those of a spread queue get a new revision."""
    reply = change_settings(table, command)
    revision = table.groups.revisions.get(command.queue)
    if revision is not None and isinstance(reply, Done):
        revision_min = command.revision_min if isinstance(command, GroupSetQueue) else 0
        raised = max(revision + reply.is_changed, revision_min)
        if raised != revision:
            table.groups.revisions[command.queue] = raised
            table.mix(raised)
    return reply


def change_settings(table: Table, command: SetQueue) -> Done | Rejected:
    known = table.queues.get(command.queue)
    if known is None and len(table.queues) >= limits.QUEUES_MAX:
        return Rejected(InvalidRequest.code, table.queue_limit_error())
    is_changed = known is None or known.is_deleted
    queue = table.queue_of(command.queue)
    changes = structs.asdict(command.changes)
    new = {name: value for name, value in changes.items() if value is not UNSET}
    was_recorded = table.is_recorded(queue.name)
    if "expires_unused_ms" in new:
        is_changed |= _set_expiry(table, queue.name, new.pop("expires_unused_ms"))
    if "history_ms" in new:
        is_changed |= _set_history(table, queue.name, new.pop("history_ms"))
    if not was_recorded:
        _note_start_of_history(table, queue.name)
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
    if settings.paused:
        table.limiter.end_reservations_of(queue.name)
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


def _set_history(table: Table, queue: str, history_ms: int | None) -> bool:
    if table.history_ms.get(queue) == history_ms:
        return False
    # The dict is replaced, so that a node detects a change by its identity.
    changed = {**table.history_ms, queue: history_ms}
    table.history_ms = {name: each for name, each in changed.items() if each is not None}
    table.work += len(changed) // 10
    table.mix(crc32c(queue.encode()), 0 if history_ms is None else history_ms + 1)
    return True


def _note_start_of_history(table: Table, queue: str) -> None:
    """Note the time if a queue that had no history now has one."""
    if table.is_recorded(queue) and table.entry_version >= Since.RECORDED_OUTCOMES:
        table.recorded_since_ms[queue] = table.wall_now_ms


def delete_queue(table: Table, name: str) -> Done | Rejected:
    queue = table.queues.get(name)
    if queue is None or queue.is_deleted:
        return Done(False, table.index)
    if left := queue.enqueued - sum([queue.counts[each] for each in sorted(TERMINAL_STATES)]):
        text = f"queue {name} has unfinished or dead tasks ({left}); cancel or move them first"
        return Rejected(Conflict.code, text)
    if users := table.schedules.of_queue(name):
        text = f"schedule {min(users)} enqueues into {name}; delete or change it first"
        return Rejected(Conflict.code, text)
    table.work += len(table.resumable) // 10
    for sequence in sorted([x for x, task in table.resumable.items() if task.queue == name]):
        task_end.cancel(table, table.resumable[sequence])
        table.may_pause()
    if table.entry_version >= Since.RESUMABLE_WORKFLOWS:
        task_end.notify_relatives(table)
    task_limits.remove_overrides(table, name)
    queue.set(QueueSettings())
    queue.bucket = queue.enqueue_bucket = None
    queue.is_deleted = True
    table.mix_string(name)
    was_recorded = table.is_recorded(name)
    _set_expiry(table, name, None)
    _set_history(table, name, None)
    if not was_recorded:
        _note_start_of_history(table, name)
    table.groups.revisions.pop(name, None)
    for binding in table.bindings.of_queue(name):
        table.bindings.remove(binding)
        table.work += 3
    table.work += 20
    table.tasks.eviction_candidates.add(name)
    if table.entry_version >= Since.QUEUE_EVICTION:
        table.queue_deletions += 1
        is_scan_due = not table.queue_deletions % limits.DELETIONS_PER_FORGETTING
        if is_scan_due and table.entry_version < Since.QUEUE_INDEX:
            deleted_queues.evict_by_scan(table)
    return Done(True, table.index)


def set_quota(table: Table, quota: Quota) -> Done:
    if quota == table.quota:
        return Done(False, table.index)
    old, new = table.quota.enqueue_rate, quota.enqueue_rate
    table.quota_bucket = bucket_of(table.quota_bucket, old, new, table.wall_now_ms)
    table.quota = quota
    table.mix(crc32c(codec.encode(quota)))
    return Done(True, table.index)
