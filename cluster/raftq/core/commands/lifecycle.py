"""Commands for long-lived tasks: rounds, widened waits, graceful cancellation, signal with start.

A *round* runs a task again with new arguments and no steps. A task *closes* when it stops accepting
signals, and a *successor* may then take its unique key. See docs/decisions/durable-tasks.md.
"""

from uuid import UUID

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.core.commands import control, feeds, readiness, settle, task_end, timeline, waits
from raftq.core.commands.durable_rules import ALL_FULL, changing, is_being_checked
from raftq.core.commands.enqueue import enqueue_parts
from raftq.core.commands.enqueue_plan import rejection_of
from raftq.core.commands.steps import leased_task
from raftq.core.commands.unconfirmed_keys import has_replacement
from raftq.core.state.signal_keys import key_of
from raftq.core.state.table import Table
from raftq.core.tasks.durable import Durable, Lifecycle, Overtaking
from raftq.core.tasks.names import function_of
from raftq.core.tasks.task import (
    DEAD,
    DONE,
    LEASED,
    SettledBy,
    TaskRecord,
    has_progressed,
    is_closed,
    state_of,
)
from raftq.protocol import limits
from raftq.protocol.commands import (
    WAITING,
    AgainItem,
    CancelledItem,
    KeyedSignal,
    KeyedSignalWithStart,
    RequestCancel,
    RunEnd,
    Signal,
    SignalWithStart,
    WidenWait,
)
from raftq.protocol.errors import Conflict, InvalidRequest, KeyTaken, PayloadTooLarge, UnknownTask
from raftq.protocol.fields import FINISHED_STATES, OnConflict
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Done, Enqueued, EnqueuedTask, Rejected, SettledTask
from raftq.protocol.steps import Recorded, RecordedStep, StepKind, UnreadSignal


def end_run(table: Table, item: RunEnd) -> SettledTask:
    if isinstance(item, AgainItem):
        return _again(table, item)
    if isinstance(item, CancelledItem):
        return _accept_cancellation(table, item)
    return waits.suspend(table, item)


def _again(table: Table, item: AgainItem) -> SettledTask:
    """End a lease, requeue the task with new arguments and no steps, and enqueue its follow-ups."""
    task = settle.task_of(table, item.token)
    if task is None or task.state is not LEASED:
        return settle.answer_retry(table, task, item.token, SettledBy.REQUEUE)
    if is_being_checked(task):
        return SettledTask(None, InvalidRequest.code, "the check of a prepared task cannot loop")
    if _has_successor(table, task):
        text = "the task has closed, and a successor has taken its unique key: let it end"
        return SettledTask(None, KeyTaken.code, text)
    if len(item.payload) > limits.ROUND_PAYLOAD_BYTES_MAX:
        text = (
            f"the arguments take {len(item.payload)} bytes, and the limit is "
            f"{limits.ROUND_PAYLOAD_BYTES_MAX}: use the Offload codec, or pass a reference"
        )
        return SettledTask(None, PayloadTooLarge.code, text)
    old_state = task.durable or Durable()
    new_state = _next_round(old_state, item.payload)
    growth_bytes = new_state.size_bytes - (old_state.size_bytes if task.durable else 0)
    if growth_bytes > 0 and table.durable.size_bytes + growth_bytes > limits.DURABLE_BYTES_MAX:
        return SettledTask(None, ALL_FULL.code, ALL_FULL.message)
    if item.follow_ups and (rejection := rejection_of(table, item.follow_ups)):
        return SettledTask(None, rejection.code, rejection.message)
    table.work += 30
    table.tasks.names.count_attempt(task, table.wall_now_ms, has_failed=False)
    timeline.note_lease(table, task, "again")
    settle.release(table, task, SettledBy.REQUEUE)
    if task.durable is not None:
        task_end.release_steps(table, task, old_state)
    task.durable = new_state
    table.durable.add(task.sequence, new_state)
    feeds.start_run(table, task)
    task.failures = task.crashes = 0
    task.not_before_at_ms = table.wall_now_ms
    table.mix(task.sequence, new_state.restarts, crc32c(item.payload))
    readiness.place(table, task)
    if item.follow_ups:
        sequence_before = table.last_sequence
        enqueued = enqueue_parts(table, item.follow_ups, passes_quotas=True)
        assert isinstance(enqueued, Enqueued), "validated follow-ups were rejected"
        timeline.note_children(table, task, sequence_before)
    if task.state in WAITING and has_replacement(table, task):  # The rounds might never end.
        task_end.cancel(table, task)
    return settle.answer(table, task, item.token, SettledBy.REQUEUE)


def _has_successor(table: Table, task: TaskRecord) -> bool:
    key = None if task.extras is None else task.extras.options.unique_key
    holder = table.unique_keys.get(key) if key is not None and is_closed(task) else None
    return holder is not None and holder.sequence != task.sequence


def _next_round(old: Durable, payload: bytes) -> Durable:
    before = old.lifecycle or Lifecycle()
    lifecycle = Lifecycle(before.rounds + 1, payload, cancellation=before.cancellation)
    return Durable(signals=old.signals, restarts=old.restarts + 1, lifecycle=lifecycle)


def widen_wait(table: Table, command: WidenWait) -> Recorded | Rejected:
    """End a task's latest wait again, as if it had also listed the signals of the command.

    For example, signal B arrived, and then A ended a wait for only A: A has *overtaken* B. If newer
    code waits for A or B, the oldest overtaken signal that it lists, B, becomes the outcome.
    Nothing changes if the task has recorded anything since the wait.
    """
    task = leased_task(table, command.token)
    if isinstance(task, Rejected):
        return task
    if task.durable is None or (step := task.durable.step(command.name)) is None:
        return Rejected(InvalidRequest.code, f"the task has no step {command.name!r}")
    with changing(table, task) as durable:
        if _has_successor(table, task):  # Replacing its closing timeout would reopen the task.
            durable.overtaking = None  # It must stay closed, even after its successor has ended.
        record_positions = [*(durable.failures or ()), *[each.position for each in durable.steps]]
        table.work += len(record_positions) // 5
        event = durable.overtaking
        if event is None:  # No signal was overtaken.
            return Recorded(step, is_new=False)
        has_later_record = step is not durable.steps[-1] or max(record_positions) > step.position
        if has_later_record:
            return Recorded(step, is_new=False)
        overtaken_signals = durable.signals[: event.signals_before]
        for signal_position, signal in enumerate(overtaken_signals):
            if signal.name in command.signals:
                step = _replace_outcome(table, task, durable, event, signal_position)
                return Recorded(step, is_new=True)
    return Recorded(step, is_new=False)


def _replace_outcome(
    table: Table, task: TaskRecord, durable: Durable, event: Overtaking, signal_position: int
) -> RecordedStep:
    """Make an unread signal the outcome of the task's last step, a wait that `event` had ended."""
    step, signal = durable.steps[-1], durable.signals[signal_position]
    if step.kind is StepKind.SIGNAL:  # The signal that had ended the wait becomes unread again.
        displaced = UnreadSignal(step.signal, step.value, event.at_ms, event.index)
        durable.restore_signal(event.signals_before, displaced)
    durable.take_signal(signal_position)  # Still valid: a restored signal is inserted after it.
    durable.keep_steps(durable.steps[:-1])
    new_step = structs.replace(step, kind=StepKind.SIGNAL, value=signal.value, signal=signal.name)
    # Only older signals remain overtaken, so a delayed duplicate of the command changes nothing.
    table.add_step(task, new_step, Overtaking(signal_position, signal.at_ms, signal.index))
    return new_step


def request_cancel(table: Table, command: RequestCancel) -> SettledTask:
    """Ask a task to clean up, or cancel it at once if it has nothing to clean up."""
    task = table.tasks.get_by_id(command.id)
    if task is None:
        return SettledTask(None, UnknownTask.code)
    if task.state is DEAD and has_progressed(task):
        text = "the task is dead, so it cannot clean up: retry it first, or cancel it without grace"
        return SettledTask(DEAD, Conflict.code, text)
    has_started = task.token != 0
    if task.state in FINISHED_STATES or not has_started or is_being_checked(task):
        return control.cancel(table, command.id)
    with changing(table, task) as durable:
        durable.request_cancellation(command.grace_ms)
    table.set_grace_timer(task, table.wall_now_ms + command.grace_ms)
    waits.wake_for_cancellation(table, task)
    return SettledTask(task.state)


def _accept_cancellation(table: Table, item: CancelledItem) -> SettledTask:
    """Cancel a leased task whose worker reports that it has finished cleaning up."""
    task = settle.task_of(table, item.token)
    if task is None or task.state is not LEASED:
        return settle.answer_retry(table, task, item.token, SettledBy.REQUEUE)
    task_end.cancel(table, task)
    settle.settle_cancelled(table, task)
    return settle.answer(table, task, item.token, SettledBy.REQUEUE)


def signal_once(
    table: Table, command: KeyedSignal | KeyedSignalWithStart
) -> Done | Enqueued | Rejected:
    """Send a signal unless its idempotency key is known. A rejection does not use up the key."""
    table.work += 15
    key = key_of(command)
    receiver_id = table.signal_keys.receiver(key)
    if receiver_id is not None:
        if isinstance(command, KeyedSignal):
            return Done(is_changed=False, index=table.index)
        task = table.tasks.get_by_id(receiver_id)
        state = DONE if task is None else state_of(task)  # The receiver may have been evicted.
        return Enqueued([EnqueuedTask(receiver_id, state, created=False)], table.index)
    reply: Done | Enqueued | Rejected
    if isinstance(command, KeyedSignal):
        reply = waits.signal(table, command)
        receiver_id = None if isinstance(reply, Rejected) else command.id
    else:
        reply = signal_with_start(table, command)
        receiver_id = None if isinstance(reply, Rejected) else reply.tasks[0].id
    if receiver_id is not None:
        table.signal_keys.add(key, receiver_id)
        table.mix(crc32c(key))
    return reply


def signal_with_start(table: Table, command: SignalWithStart) -> Enqueued | Rejected:
    """Signal the task that has an id or a unique key, and create it first if there is none."""
    queue, new = command.parts[0].queue, command.parts[0].tasks[0]
    if len(command.parts) > 1 or len(command.parts[0].tasks) > 1:
        return Rejected(InvalidRequest.code, "a signal can start only one task")
    if new.options is not None and new.options.debounce_key is not None:
        text = "a signal cannot start a debounced task, because a newer call would replace it"
        return Rejected(InvalidRequest.code, text)
    existing = table.tasks.get_by_id(new.id)
    if existing is None:
        enqueued = _start_receiver(table, command, new)
    else:
        enqueued = _reuse_receiver(table, existing, queue, new)
    if isinstance(enqueued, Rejected):
        return enqueued
    receiver = enqueued.tasks[0]
    signal_reply = waits.signal(table, Signal(receiver.id, command.name, command.value))
    if isinstance(signal_reply, Rejected):
        return signal_reply
    return enqueued


def _reuse_receiver(
    table: Table, task: TaskRecord, queue: str, new: NewTask
) -> Enqueued | Rejected:
    """Accept the task that already has the id of `new`, if its queue and name match too."""
    home_queue = None if task.extras is None else task.extras.home.queue
    # Since its enqueue, the task may have left `home_queue` for its check queue, or been moved.
    belongs_to_queue = queue in (task.queue, home_queue, task.moved_from)
    if belongs_to_queue and _has_name_of(task, new):
        return Enqueued([EnqueuedTask(new.id, state_of(task), created=False)], table.index)
    text = f"task {UUID(bytes=new.id)} exists with another name or in another queue"
    return Rejected(Conflict.code, text)


def _start_receiver(table: Table, command: SignalWithStart, new: NewTask) -> Enqueued | Rejected:
    """Create the task to signal, or accept the holder of its unique key if the names match."""
    if table.durable.size_bytes + len(command.value) > limits.DURABLE_BYTES_MAX:
        return ALL_FULL  # No task is created for a signal that cannot be stored.
    enqueued = _start(table, command, new)
    if isinstance(enqueued, Rejected):
        return enqueued
    receiver = enqueued.tasks[0]
    if not receiver.created:
        holder = table.tasks.get_by_id(receiver.id)
        if holder is not None and not _has_name_of(holder, new):
            text = f"task {UUID(bytes=holder.id)} has the unique key, but another name"
            return Rejected(KeyTaken.code, text)
    return enqueued


def _has_name_of(task: TaskRecord, new: NewTask) -> bool:
    """The arguments are not compared, because they only matter if the task is created."""
    own_name = None if new.options is None else new.options.name
    return task.label.name is None or task.label.name == (own_name or function_of(new.payload))


def _start(table: Table, command: SignalWithStart, new: NewTask) -> Enqueued | Rejected:
    """Enqueue the task. It succeeds a holder of its unique key that accepts no more signals."""
    options = new.options
    if options is None or options.unique_key is None:
        return enqueue_parts(table, command.parts)
    holder = table.unique_keys.get(options.unique_key)
    held = None if holder is None else table.tasks.get_by_id(holder.task_id)
    succeeds = held is not None and is_closed(held) and options.on_conflict is OnConflict.EXISTING
    if holder is None or holder.until_ms or not succeeds:
        return enqueue_parts(table, command.parts)
    table.unique_keys.release(options.unique_key)
    started = enqueue_parts(table, command.parts)
    if isinstance(started, Rejected):
        table.unique_keys.take(options.unique_key, holder)
    return started
