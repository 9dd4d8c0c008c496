"""Finishes tasks: releases their keys, notifies their relatives and retains their outcomes."""

from collections.abc import Sequence
from functools import cache
from itertools import groupby
from typing import Final

from google_crc32c import value as crc32c

from raftq.core.commands import feeds, readiness, timeline
from raftq.core.commands.unconfirmed_keys import has_provisional_key, resolve_conflict
from raftq.core.queues.ready_queue import ReadyQueue
from raftq.core.state.effects import AttemptEnded, StepsDropped, Timed
from raftq.core.state.table import Table
from raftq.core.tasks.durable import Durable
from raftq.core.tasks.outcomes import attempt_bytes
from raftq.core.tasks.packed_outcomes import NEVER_MS, OUTCOMES_PER_BLOCK
from raftq.core.tasks.task import (
    CANCELLED,
    DEAD,
    DONE,
    LEASED,
    NO_SEQUENCES,
    Blocked,
    LeaseRecord,
    TaskExtras,
    TaskRecord,
    blocks_resuming,
    due_since_ms,
    failure_policy,
    is_final,
    is_predecessor,
    is_resumable,
    is_suspended,
    must_wait_again,
)
from raftq.protocol import limits
from raftq.protocol.commands import WAITING, EvictRecorded
from raftq.protocol.fields import FINISHED_STATES, OnParentFailure, TaskState
from raftq.protocol.replies import Attempt
from raftq.protocol.steps import StepKind
from raftq.protocol.timeline import Died
from raftq.protocol.versions import Since

_WAIT_ERRORS: Final = {StepKind.TIMEOUT: "WaitTimeout", StepKind.TASKS: "TaskFailed"}
"""The exception that a task can receive from a wait, by the kind of step that ended the wait."""


def cancel(table: Table, task: TaskRecord) -> None:
    """Cancel a task that is waiting, leased, dead or resumable.

    A leased task keeps its lease until the worker settles it or it expires. The worker may still be
    running the task, so its order key and its concurrency slots stay in use until then.
    """
    if task.extras is not None and task.extras.is_resumable:
        _cancel_permanently(table, task, task.extras)
        return
    if task.state is LEASED:
        assert task.lease is not None
        note_attempt(table, task, task.lease, "cancelled", "")
    elif task.state is DEAD:
        table.tasks.own(task)
    else:
        table.take_out(task)
    end(table, task, CANCELLED)


def end(table: Table, task: TaskRecord, state: TaskState, acked: LeaseRecord | None = None) -> None:
    """Finish a task that has no place. A dead task can be retried later."""
    table.work += 10
    queue = table.change(task, state)
    task.finished_at_ms, task.ready_at_ms = table.wall_now_ms, 0
    if state is not DEAD and not is_resumable(task):  # Those keep their payloads and stay live.
        _drop_contents(table, task, acked)
    elif state is DEAD:
        table.history_events.append(Timed(task, Died(table.wall_now_ms)))
    if task.extras is not None:
        _end_extras(table, task, task.extras, state)
    if task.lease is None:
        release_keys(table, task, queue)
    elif task.children:
        table.to_notify.append(task)


def _drop_contents(table: Table, task: TaskRecord, acked: LeaseRecord | None) -> None:
    table.finished.append((task, acked, task.payload_bytes))
    table.drop_payloads([task], table.queues[task.queue])
    if (durable := task.durable) is not None:
        release_steps(table, task, durable)
        table.history_events.append(StepsDropped(task, durable))
        task.durable = None
        if durable.lifecycle is not None and durable.cancellation and durable.cancellation.by_ms:
            table.grace_timers.note_cancelled()


def release_steps(table: Table, task: TaskRecord, durable: Durable) -> None:
    """Stop counting a task's durable state, and release the results that it has pinned."""
    table.work += len(durable.children or ())
    table.durable.remove(task.sequence, durable)
    for task_id in durable.pinned or ():
        _keep_if_unneeded(table, table.tasks.get(table.tasks.find(task_id)))


def may_resume(table: Table, parent: TaskRecord, extras: TaskExtras) -> bool:
    """Return whether a child that a failed parent cancels can resume if that parent is retried.

    An unconfirmed child cannot, because its confirmation is rejected while it is cancelled.
    """
    is_undecided = parent.state is DEAD or is_resumable(parent)
    is_confirmed = not extras.confirm_by_ms and extras.home.queue is None
    can_wait = is_confirmed and extras.options.on_parent_failure is not OnParentFailure.RUN
    return is_undecided and can_wait and table.entry_version >= Since.RESUMABLE_WORKFLOWS


def has_failed_parent(table: Table, child: TaskRecord) -> bool:
    assert child.extras is not None
    waits_for, objects = child.extras.waits_for, table.tasks.objects
    table.work += len(waits_for) // 5
    finished = [each for each in waits_for if objects[each].state in FINISHED_STATES]
    return any(blocks_resuming(objects[each], child) for each in finished)


def cancel_resumably(table: Table, task: TaskRecord) -> None:
    """Cancel a task without a place until its dead ancestor is retried or discarded."""
    table.add_resumable(task)
    end(table, task, CANCELLED)


def _cancel_permanently(table: Table, task: TaskRecord, extras: TaskExtras) -> None:
    table.remove_resumable(task)
    table.work += 10
    table.mix(task.sequence)
    _drop_contents(table, task, None)
    extras.waits_for = NO_SEQUENCES
    release_keys(table, task, table.queues[task.queue])


def reacquire_unique_key(table: Table, task: TaskRecord) -> bool:
    if task.extras is None or (key := task.extras.options.unique_key) is None:
        return True
    return table.unique_keys.reacquire(key, task.sequence, task.id)


def _resume(table: Table, task: TaskRecord, extras: TaskExtras) -> None:
    """Bring back a resumable task, unless another task has taken its unique key."""
    if not reacquire_unique_key(table, task):
        _cancel_permanently(table, task, extras)
        return
    table.remove_resumable(task)
    task.finished_at_ms = 0
    readiness.place(table, task)
    if task.children:
        table.to_notify.append(task)


def release_unique_key(table: Table, task: TaskRecord, key: str, state: TaskState) -> None:
    is_provisional = has_provisional_key(table, task)
    table.unique_keys.note_finished(key, task.sequence, state, is_provisional=is_provisional)


def _end_extras(table: Table, task: TaskRecord, extras: TaskExtras, state: TaskState) -> None:
    if extras.options.unique_key is not None:
        release_unique_key(table, task, extras.options.unique_key, state)
    extras.confirm_by_ms = 0
    # A task that died in its check queue still waits for its parents.
    if state is not DEAD and not extras.is_resumable:
        extras.waits_for = NO_SEQUENCES
    if extras.debounce is not None:
        table.debounced.update(task)
    table.set_wait_timer(task)


def note_attempt(table: Table, task: TaskRecord, lease: LeaseRecord, how: str, error: str) -> None:
    table.work += 5
    attempt = Attempt(
        task.failures + task.crashes + 1,
        lease.worker,
        lease.granted_at_ms,
        table.wall_now_ms,
        how,
        error,
    )
    table.history_events.append(
        AttemptEnded(task, task.queue, task.token, attempt, due_since_ms(task))
    )
    timeline.note_run(table, task, lease.granted_at_ms, lease.worker, how)
    history = [*(task.history or ()), attempt]
    table.live_attempt_bytes -= attempt_bytes(task)
    task.history = history[-limits.ERRORS_KEPT_PER_TASK :]
    table.live_attempt_bytes += attempt_bytes(task)
    table.mix(crc32c(error.encode()))


def retry_dead(table: Table, task: TaskRecord, *, is_restart: bool = False) -> None:
    """Retry a dead task. With `is_restart`, the caller has chosen which steps it keeps."""
    table.tasks.own(task)
    task.failures = task.crashes = 0
    task.finished_at_ms = 0
    durable = None if is_restart else task.durable
    if durable and durable.steps and _repeats_wait(task, durable):
        table.durable.size_bytes -= durable.size_bytes
        if position := durable.steps[-1].position:
            durable.drop_failures_from(position)  # They belong to the handler of the wait's error.
        durable.keep_steps(durable.steps[:-1])
        durable.open_waits = ()  # The waits next to it start again too.
        table.durable.size_bytes += durable.size_bytes
    if task.durable is not None and (request := task.durable.cancellation) is not None:
        table.set_grace_timer(task, table.wall_now_ms + request.grace_ms, may_extend=True)
    readiness.place(table, task)
    if task.extras is not None and task.extras.debounce is not None:
        table.debounced.update(task)
    if task.children and table.entry_version >= Since.RESUMABLE_WORKFLOWS:
        table.to_notify.append(task)


def _repeats_wait(task: TaskRecord, durable: Durable) -> bool:
    """Return whether a retry starts the last wait again, because the task died of how it ended.

    An error that the task caught is kept, because the task may already have acted on it. An
    older worker does not report which wait ended the attempt, so the error's text decides.
    """
    last = durable.steps[-1]
    if last.position:
        return last.name == durable.escaped_wait and last.kind is not StepKind.VALUE
    error_type = task.history[-1].error.partition(":")[0] if task.history else ""
    return last.kind in _WAIT_ERRORS and error_type.endswith(_WAIT_ERRORS[last.kind])


def release_keys(table: Table, task: TaskRecord, queue: ReadyQueue) -> None:
    """Release the order key and parent links of a finished task that no worker is running."""
    extras = task.extras
    is_unlinked = True
    if extras is not None:
        readiness.leave_order_key(table, task)
        is_unlinked = (
            not is_final(task) or not extras.parents or _unlink(table, task, extras.parents)
        )
    if not is_unlinked or task.children:
        table.to_notify.append(task)
    elif is_final(task):
        keep_outcomes(table, [task], queue)


def notify_relatives(table: Table) -> None:
    """Notify the children of tasks that finished or came back, and unlink the finished tasks.

    Call this after each command, and after each enqueue within a command. Tasks are processed in
    the order in which they finished. The work per entry is bounded, and later entries continue it.
    """
    while table.to_notify:
        task = table.to_notify[0]
        if not (_notify_children(table, task) and _unlink_rest(table, task)):
            return
        table.to_notify.popleft()
        table.notified_until = 0
        table.may_pause()


def drop_needless_notifications(table: Table) -> None:
    """Drop the pending notifications that a snapshot omits, because their tasks have no relatives.

    Such a task may get a new child, whose notification would count towards the limit of an entry.
    """
    table.work += len(table.to_notify) // 5
    table.to_notify, table.notified_until = table.needed_notifications()


def _notify_children(table: Table, parent: TaskRecord) -> bool:
    """Notify the children of a finished task, and return whether all have been notified."""
    notified_until = table.notified_until
    for sequence in sorted([each for each in parent.children or () if each > notified_until]):
        if not table.children_left:
            return False
        table.children_left -= 1
        table.notified_until = sequence
        child = table.tasks.objects[sequence]
        if child.extras is not None and parent.sequence in child.extras.waits_for:
            _notify(table, child, child.extras, parent)
        elif table.entry_version >= Since.RETRIED_PARENTS and must_wait_again(child, parent):
            _wait_again(table, child, parent)
        table.work += 2
        table.may_pause()
    return True


def _notify(table: Table, child: TaskRecord, extras: TaskExtras, parent: TaskRecord) -> None:
    """Act on the current state of a parent, which may have been retried since it finished."""
    if blocks_resuming(parent, child):
        if not may_resume(table, parent, extras):
            cancel(table, child)
        elif not extras.is_resumable:
            table.take_out(child)
            cancel_resumably(table, child)
        return
    runs_anyway = failure_policy(parent, extras.options) is OnParentFailure.RUN
    has_finished = parent.state is DONE or (runs_anyway and parent.state in FINISHED_STATES)
    if has_finished:
        extras.stop_waiting_for(parent.sequence)
        table.mix(child.sequence, parent.sequence)
        if is_predecessor(parent, extras.options) and child.state in WAITING:
            if loser := resolve_conflict(table, child, extras.options, parent):
                cancel(table, loser)
            if loser is child:
                return
    if extras.is_resumable:
        if not has_failed_parent(table, child):
            _resume(table, child, extras)
    elif has_finished and not extras.waits_for and extras.blocked_by is Blocked.PARENTS:
        extras.blocked_by = None
        readiness.place(table, child)


def _wait_again(table: Table, child: TaskRecord, parent: TaskRecord) -> None:
    """Make the next attempt of a child wait for a failed parent that has been retried.

    A waiting child is blocked now, unless another parent, a missing confirmation or its check queue
    (`home.queue`) holds it back. A leased, dead or suspended one is blocked when it is next placed.
    """
    extras = child.extras
    assert extras is not None
    was_held_back = bool(extras.waits_for or extras.confirm_by_ms or extras.home.queue)
    extras.wait_for([parent.sequence])
    table.mix(child.sequence, parent.sequence)
    if not was_held_back and child.state in WAITING and not is_suspended(child):
        table.take_out(child)
        readiness.place(table, child)


def may_wait_again(table: Table, task: TaskRecord) -> bool:
    """Return whether the retry of a failed parent may block a task again.

    With `OnParentFailure.RUN`, a failed parent unblocks its child, and retrying the parent blocks
    the child again. This remains possible until every parent is final.
    """
    extras = task.extras
    if extras is None or extras.options.on_parent_failure is not OnParentFailure.RUN:
        return False
    table.work += len(extras.parents) // 5
    are_final = all(is_final(table.tasks.objects[each]) for each in extras.parents)
    return not are_final and table.entry_version >= Since.RETRIED_PARENTS


def notify_after_upgrade(table: Table) -> None:
    """Notify the children of parents that were retried before version 8, so they wait again."""
    objects = table.tasks.objects
    for parent in table.tasks.all_objects():
        if any(must_wait_again(objects[each], parent) for each in sorted(parent.children or ())):
            table.to_notify.append(parent)
        table.work += 1 + len(parent.children or ())
        table.may_pause()


def _unlink_rest(table: Table, child: TaskRecord) -> bool:
    """Continue unlinking a finished task from its parents, and return whether that is complete.

    A task that was cancelled while running keeps its links until its lease ends. A dead task keeps
    them until it is discarded.
    """
    extras = child.extras
    if extras is None or not extras.parents or not is_final(child) or child.lease is not None:
        return True
    is_unlinked = _unlink(table, child, extras.parents)
    if is_unlinked:
        _keep_if_unneeded(table, child)
    return is_unlinked


def _unlink(table: Table, child: TaskRecord, parents: list[int]) -> bool:
    """Unlink a task from as many parents as this entry allows, and return whether none is left."""
    count = min(len(parents), table.unlinks_left)
    table.unlinks_left -= count
    for _ in range(count):
        parent = table.tasks.objects[parents.pop()]
        assert parent.children is not None
        parent.children.remove(child.sequence)
        if not parent.children:
            _keep_if_unneeded(table, parent)
    table.work += count
    return not parents


def _keep_if_unneeded(table: Table, task: TaskRecord) -> None:
    """Start the retention of a task if it is final and has no links to other tasks."""
    is_ended = is_final(task) and task.lease is None and not task.is_kept
    is_linked = task.children or (task.extras is not None and task.extras.parents)
    if is_ended and not is_linked:
        keep_outcomes(table, [task], table.queues[task.queue])


def keep_outcomes(table: Table, tasks: Sequence[TaskRecord], queue: ReadyQueue) -> None:
    """Start the retention of finished tasks of one queue, which no child needs any more."""
    since_ms = table.lease_now_ms if table.entry_version >= Since.TOMBSTONES else None
    for own_ms, run in groupby(tasks, lambda x: x.extras and x.extras.options.result_ttl_ms):
        keep_ms = own_ms or queue.settings.result_ttl_ms
        table.outcomes.add(run, max(keep_ms, limits.RETRY_MEMORY_MS), since_ms)


def pack_outcomes(table: Table) -> None:
    """Pack the outcomes that have accumulated. Call this only between commands."""
    # `to_notify` may refer to a retained task, and must see the children that it gets later.
    while table.outcomes.can_pack and not table.to_notify:
        table.outcomes.pack_block()
        table.work += OUTCOMES_PER_BLOCK
        table.may_pause()


def evict_old(table: Table, kept_max: int) -> bool:
    """Evict the outcomes that exceed a bound, and return whether there were any.

    This also drops the expired tombstones.
    """
    left, pop_old = limits.DUE_PER_ENTRY_MAX, table.outcomes.pop_old
    while old := pop_old(table.wall_now_ms, min(left, limits.FORGOTTEN_AT_ONCE), kept_max):
        evict(table, old)
        left -= len(old)
        table.may_pause()
    if table.tasks.tombstones:
        ids = table.tasks.drop_tombstones(table.lease_now_ms, limits.DUE_PER_ENTRY_MAX)
        if ids:
            table.evicted_ids.add(ids)
            table.mix(crc32c(b"".join(ids)))
    return left < limits.DUE_PER_ENTRY_MAX


def evict_recorded(table: Table, command: EvictRecorded) -> bool:
    """Evict the oldest outcomes that the history holds, and return whether there were any."""

    @cache
    def recorded_after_ms(queue: str) -> int:
        if not table.is_recorded(queue):
            return NEVER_MS
        return max(command.after_ms, table.recorded_since_ms.get(queue, 0))

    until_ms = max(table.wall_now_ms - limits.RETRY_MEMORY_MS, command.before_ms - 1)
    table.work += len(table.outcomes) // 10
    tasks = table.outcomes.pop_finished(recorded_after_ms, until_ms, limits.DUE_PER_ENTRY_MAX)
    for at in range(0, len(tasks), limits.FORGOTTEN_AT_ONCE):
        evict(table, tasks[at : at + limits.FORGOTTEN_AT_ONCE])
        table.may_pause()
    return bool(tasks)


def evict(table: Table, tasks: Sequence[TaskRecord]) -> None:
    """Evict outcomes. A task with children or pins stays, and is retained again when they are gone.

    Each evicted task leaves a tombstone. Retention depends on the size of results and on wall time,
    which can jump, so it cannot guarantee that a retried request is recognized.
    """
    table.work += 4 * len(tasks)
    for task in tasks:
        task.is_kept = False
    pins = table.durable.pins
    evicted = [task for task in tasks if not task.children and task.id not in pins]
    if table.held:  # `recall.release_held` evicts those later.
        evicted = [task for task in evicted if task.id not in table.held]
    if table.entry_version >= Since.TOMBSTONES:
        table.tasks.evict_to_tombstones(
            evicted, lambda name: table.queues[name].number, table.lease_now_ms
        )
    else:
        table.tasks.evict(evicted)
        table.evicted_ids.add([task.id for task in evicted])
    if len(evicted) < len(tasks) and table.entry_version >= Since.EXACT_SNAPSHOTS:
        for task in tasks:  # A snapshot has this time only for the tasks that are retained.
            task.retained_since_ms = None
    if table.feeds.by_sequence:
        feeds.evict(table, evicted)
    for task in evicted:
        table.by_token.pop(task.token, None)
    table.remove_outcomes(evicted)
    table.mix(*[task.sequence for task in evicted])


def align_after_upgrade(table: Table) -> None:
    """Reset the times in which replicas may differ after entries before version 11.

    A hold or a pin can leave a task in memory after its retention has ended (`not is_kept`). Old
    entries left its `retained_since_ms` set, but snapshots omitted it, so replicas dated the task's
    tombstone differently. The state hashes differ only once such a tombstone expires, so until
    then, resetting the times aligns the replicas.
    """
    drop_needless_notifications(table)
    for task in table.tasks.objects.values():
        if not task.is_kept:
            task.retained_since_ms = None
        table.work += 1
        table.may_pause()
    for count in table.tasks.tombstones.renew(table.lease_now_ms):
        table.work += count // 20  # An estimated 20 tombstones per microsecond.
        table.may_pause()
