"""Laws of the state machine that hold for all commands and options."""

from contextlib import suppress

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.examples import examples
from tests.support.state_machine import command_strategies as some
from tests.support.state_machine.machines import effects_of, entry, task_id
from tests.support.state_machine.play import Play
from tests.support.state_machine.samples import given_sample
from tests.support.values.message_strategies import messages_of

from raftq.core.machine import Machine
from raftq.protocol.commands import (
    WAITING,
    Cancel,
    Command,
    Confirm,
    DeleteQueue,
    Edit,
    EnqueueParts,
    SetQueue,
    SignalWithStart,
)
from raftq.protocol.fields import OnParentFailure, TaskState
from raftq.protocol.history import RetryTask
from raftq.protocol.options import QueueChanges, TaskFilter
from raftq.protocol.replies import Rejected, Settled
from raftq.protocol.versions import ENTRY_VERSION
from raftq.protocol.wire.entries import Entry

commands = some.weighted(some.commands, some.in_groups, *some.DURABLE.values())
entries = st.lists(commands, min_size=1, max_size=5)
steps_ms = st.sampled_from([0, 0, 0, 1, 400, 1_000, 5_000])


def play_on(play: Play, data: st.DataObject, steps: int) -> None:
    """Apply random entries."""
    usual = some.in_groups if play.machine.groups.installation else data.draw(some.mixes)
    mixed = st.lists(usual, min_size=1, max_size=5)
    for _ in range(data.draw(st.integers(1, steps))):
        drawn = data.draw(mixed)
        play.apply_drawn(drawn, lease_ms=data.draw(steps_ms), wall_ms=data.draw(steps_ms))


def play_in_any_role(data: st.DataObject, steps: int) -> Play:
    """Apply random entries to a single cluster, a home group or an extra group."""
    play = Play()
    if role := data.draw(some.weighted(st.just([]), st.just([]), some.roles)):
        play.apply(*role)
    play_on(play, data, steps)
    return play


def check_counts(play: Play) -> None:
    enqueued = 0
    for queue in play.machine.queue_list().queues:
        assert queue.enqueued == sum(queue.counts.values())
        enqueued += queue.enqueued
    if play.machine._table.queue_deletions:
        # A deleted queue takes the counts of its finished tasks with it.
        assert enqueued <= play.machine.last_sequence
    else:
        assert enqueued == play.machine.last_sequence


@pytest.mark.slow
@given_sample(st.data(), sample=40, total=80)
def test_what_was_enqueued_is_the_sum_of_all_states_after_every_entry(data: st.DataObject) -> None:
    play_on(Play(check=check_counts), data, 25)


@pytest.mark.slow
@given_sample(st.data(), sample=40, total=80)
def test_cancelled_or_expired_task_is_never_leased_and_has_no_result(data: st.DataObject) -> None:
    def check(play: Play) -> None:
        for task in play.tasks():
            if task.state in (TaskState.CANCELLED, TaskState.EXPIRED) and not task.is_resumable:
                ended[task.sequence] = task.state
            if task.sequence in ended:
                assert task.state is ended[task.sequence] and task.result is None

    ended: dict[int, TaskState] = {}
    play = Play(check=check)
    play_on(play, data, 25)
    gone: set[bytes] = set()
    for state, each in play.events:
        if state in (TaskState.CANCELLED, TaskState.EXPIRED):
            gone.add(each)
        elif state is TaskState.LEASED:
            assert each not in gone
        elif each in gone:  # It has resumed, or it was evicted and a new task has its id.
            gone.remove(each)


@pytest.mark.slow
@given_sample(st.data(), sample=30, total=60)
def test_loaded_state_behaves_like_the_original(data: st.DataObject) -> None:
    play = play_in_any_role(data, 15)
    dumped = list(play.machine.dump())
    loaded = Machine.load(dumped)
    assert list(loaded.dump()) == dumped
    for _ in range(data.draw(st.integers(1, 10))):
        scene = play.scene()
        commands = [scene.command(each) for each in data.draw(entries)]
        play.wall_at_ms += data.draw(steps_ms)
        play.index += 1
        raw = entry(*commands, lease_ms=data.draw(steps_ms), wall_at_ms=play.wall_at_ms)
        first, second = (each.apply(raw, play.index) for each in (play.machine, loaded))
        assert effects_of(first) == effects_of(second) and first.errors == 0
        assert list(play.machine.dump()) == list(loaded.dump())
        assert play.machine.state_hash == loaded.state_hash
        for queue in some.QUEUES:
            assert play.machine.ready_count(queue) == loaded.ready_count(queue)
        assert play.machine.next_wall_due_at_ms() == loaded.next_wall_due_at_ms()


def is_rejected_without_effect(play: Play, command: Command) -> bool:
    """Apply a command. If it is rejected, check that its entry did no more than an empty one.

    Even an empty entry changes the state, for example by evicting a queue that was just deleted.
    """
    twin = Machine.load(list(play.machine.dump()))
    (reply,) = play.apply(command)
    is_rejected = isinstance(reply, Rejected)
    if isinstance(command, Confirm | Cancel | Edit) and isinstance(reply, Settled):
        is_rejected = all(each.error_code for each in reply.items)
    if is_rejected:
        remaining = []
        if isinstance(command, SignalWithStart) and play.machine.last_sequence > twin.last_sequence:
            # The new task has ended at once and stays, so only the signal was rejected.
            assert play.machine.record_at(play.machine.last_sequence).finished_at_ms
            remaining = [EnqueueParts(command.parts)]
        twin.apply(entry(*remaining, lease_ms=0, wall_at_ms=play.wall_at_ms), play.index)
        assert play.machine.state_hash == twin.state_hash
        assert play.machine.content_hash() == twin.content_hash()
    return is_rejected


@given_sample(st.data(), sample=40, total=80)
def test_rejected_command_changes_nothing(data: st.DataObject) -> None:
    play = play_in_any_role(data, 15)
    for _ in range(8):
        is_rejected_without_effect(play, play.scene().command(data.draw(commands)))


def test_rejected_command_changes_nothing_after_a_queue_deletion() -> None:
    play = Play()
    play.apply(SetQueue("a", QueueChanges(paused=True)))
    play.apply(DeleteQueue("a"))
    assert is_rejected_without_effect(play, Cancel([task_id(9)]))


@given_sample(st.data(), sample=30, total=60)
def test_nothing_that_can_run_waits_for_ever(data: st.DataObject) -> None:
    """With active workers and no limits, every task eventually finishes, unless it waits for a dead
    parent to be retried."""
    play = Play()
    play_on(play, data, 25)
    for _ in range(2):
        everything = QueueChanges(paused=False)
        play.apply(*[SetQueue(name, everything) for name in play.machine.queues()])
        held = [each for each in play.tasks() if each.worker is not None]
        play.apply(lease_ms=60_000 if held else 0)
        prepared = [each.id for each in play.tasks()]
        if prepared:
            play.apply(Confirm(prepared))
        play.drain()
    for task in play.tasks():
        if task.state is TaskState.BLOCKED:
            assert task.options is not None
            waits = task.options.on_parent_failure is OnParentFailure.WAIT
            parents = [play.machine.task(each) for each in task.options.depends_on]
            states = {each.state for each in parents if each is not None}
            assert TaskState.BLOCKED in states or (waits and TaskState.DEAD in states), task
        else:
            assert task.state in (
                TaskState.DONE,
                TaskState.DEAD,
                TaskState.CANCELLED,
                TaskState.EXPIRED,
            ), task


@settings(deadline=None, max_examples=examples(60))
@given(st.data())
def test_a_retry_resumes_as_many_tasks_as_were_predicted(data: st.DataObject) -> None:
    play = Play()
    for drawn in data.draw(st.lists(some.DURABLE["resuming"], min_size=15, max_size=40)):
        play.apply_drawn([drawn])
        for dead in play.tasks(TaskFilter(states=[TaskState.DEAD]))[:2]:
            trial = Play(Machine.load(play.machine.dump()), index=play.index)
            predicted = trial.machine.resumed_by([trial.machine.record_of(dead.id)])
            trial.one(RetryTask(dead.id))
            # A child that the failure has released also waits again, but it was not cancelled.
            waiting = [x for state, x in trial.events if state in WAITING]
            resumed = [x for x in waiting if play.state(x) is TaskState.CANCELLED]
            assert len(resumed) == len(predicted)


@given_sample(st.data(), sample=20, total=40)
def test_durable_work_continues_after_an_upgrade_and_a_restore(data: st.DataObject) -> None:
    def check(play: Play) -> None:
        play.machine = Machine.load(play.machine.dump())
        play.machine.check_invariants()
        assert play.version > 5 or not any(each.is_resumable for each in play.tasks())

    play = Play(check=check, version=5)
    workflows = some.commands_about(some.tasks_with(some.THEMES["workflows"]))
    for drawn in data.draw(st.lists(some.weighted(workflows, workflows, some.deaths), min_size=8)):
        if type(drawn) not in some.OF_TASK_LIMITS:  # An entry of version 5 cannot have them.
            play.apply_drawn([drawn])
    play.version = ENTRY_VERSION
    play_on(play, data, 12)
    steps = [play.machine.steps(each.id) for each in play.tasks()]
    play.machine.begin_new_cluster(f"{1:032x}")
    assert [play.machine.steps(each.id) for each in play.tasks()] == steps
    play_on(play, data, 12)


# ---------------------------------------------------------------- totality

any_entry = messages_of(Entry)


@pytest.mark.slow
@given_sample(st.data(), sample=100, total=200)
def test_applying_any_bytes_and_any_commands_returns(data: st.DataObject) -> None:
    machine = Machine()
    other = Machine()
    for _ in range(data.draw(st.integers(1, 6))):
        raw = data.draw(st.one_of(st.binary(max_size=200), any_entry.map(_bytes_of)))
        applied = machine.apply(raw, 1)
        assert applied.errors == 0, applied.replies
        assert effects_of(applied) == effects_of(other.apply(raw, 1))
        assert (applied.rejected is None) or not applied.replies
        machine.check_invariants()
    assert machine.state_hash == other.state_hash


def _bytes_of(value: object) -> bytes:
    return msgspec.msgpack.encode(value)


@settings(deadline=None, max_examples=examples(60))
@given(st.data(), st.lists(messages_of(Command), min_size=1, max_size=10))
def test_state_with_tasks_tolerates_any_commands(
    data: st.DataObject, commands: list[Command]
) -> None:
    play = play_in_any_role(data, 10)
    for command in commands:
        with suppress(OverflowError):
            play.apply(command)
        play.machine.check_invariants()
        play.machine.queue_list()
        play.tasks()


@settings(deadline=None, max_examples=examples(60))
@given(st.data())
def test_why_names_what_holds_a_task_back(data: st.DataObject) -> None:
    def check(play: Play) -> None:
        for task in play.tasks():
            why = play.machine.why(task.id)
            assert why is not None and why.state is task.state and why.reasons
            first = why.reasons[0].rule
            match task.state:
                case TaskState.SCHEDULED:
                    assert first in ("not_before", "sleep", "backoff", "signal", "tasks", "first")
                    assert (first == "not_before") == (play.machine.steps(task.id).wait is None)
                    assert task.not_before_at_ms > play.wall_at_ms
                case TaskState.BLOCKED:
                    limits = ("limit_key", "fair_key_limit", "override")
                    assert first in ("parents", "order_key", "unconfirmed", *limits)
                case TaskState.LEASED:
                    assert first == "leased"
                case TaskState.READY:
                    rest = ("behind", "paused", "queue_concurrency", "queue_rate", "nothing")
                    assert first in rest
                case _:
                    assert first == "over"

    play_on(Play(check=check), data, 15)
