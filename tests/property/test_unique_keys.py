"""Unique keys: at most one live task of each, and what an enqueue of another does."""

from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.support.examples import examples
from tests.support.state_machine import command_strategies as some
from tests.support.state_machine.comparison import Pair, restore_layout
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.play import Play
from tests.support.state_machine.samples import given_sample, seeds

from raftq.core.commands.unconfirmed_keys import has_provisional_key
from raftq.core.machine import Machine
from raftq.protocol import commands
from raftq.protocol.commands import Enqueue
from raftq.protocol.fields import OnConflict, OnParentFailure, TaskState
from raftq.protocol.history import RetryTask
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.replies import Enqueued, Rejected

entries = st.lists(st.one_of(some.commands, some.enqueues), min_size=1, max_size=6)
times_ms = st.sampled_from([0, 0, 400, 1_000])
FINISHED_STATES = (TaskState.DONE, TaskState.DEAD, TaskState.CANCELLED, TaskState.EXPIRED)


def check_one_live(play: Play) -> None:
    """Check the keys that are held until their task finishes. A timed key can expire earlier."""
    live = [
        task.options.unique_key
        for task in play.tasks()
        if task.state not in FINISHED_STATES
        and task.options
        and not task.options.unique_ms
        and not (task.options.confirm_within_ms and task.state is TaskState.BLOCKED)
        and not has_provisional_key(play.machine._table, play.machine.record_of(task.id))
    ]
    keys = [each for each in live if each is not None]
    assert len(keys) == len(set(keys))


@pytest.mark.slow
@given_sample(st.data(), sample=30, total=80)
def test_at_most_one_live_task_has_a_unique_key(data: st.DataObject) -> None:
    play = Play(check=check_one_live)
    for _ in range(data.draw(st.integers(1, 25))):
        play.apply_drawn(data.draw(entries), data.draw(times_ms), data.draw(times_ms))


def two_phase_command(random, world, number):
    live = [task.new.id for task in world.tasks if not task.is_final] or [task_id(0)]
    token = random.choice([task.token for task in world.tasks if task.lease] or [1])
    options = TaskOptions(
        unique_key="u",
        on_conflict=OnConflict(random.choice(["replace"] * 4 + ["existing"])),
        confirm_within_ms=random.choice([0, 1_000, 5_000, 5_000]),
        order_key=random.choice([None, "o"]),
        on_parent_failure=random.choice(list(OnParentFailure)),
        expires_after_ms=random.choice([0, 0, 2_000]),
    )
    tasks = [NewTask(task_id(number), b"", options=options)]
    often = [
        Enqueue("a", tasks),
        commands.Confirm([random.choice(live)]),
        commands.ReplayLease(["a"], 2, 1_000, "w", f"call-{number}", 0, True),
    ]
    others = [
        commands.Ack([commands.AckItem(token)]),
        commands.Fail([commands.FailItem(token, "error", is_final=random.random() < 0.5)]),
        commands.Ack([commands.AckItem(token, None, [commands.EnqueuePart("a", tasks)])]),
        commands.EndRuns([commands.AgainItem(token, b"next")]),
        commands.Cancel([random.choice(live)]),
        RetryTask(random.choice(live)),
    ]
    return random.choice(often * 3 + others)


@pytest.mark.parametrize("seed", seeds(3, 12))
def test_replacements_match_the_model_and_interrupt_no_run(seed, monkeypatch):
    restore_layout(monkeypatch)
    random, pair = Random(seed), Pair()
    world = pair.model.world
    for number in range(1, 300):
        command = two_phase_command(random, world, number)
        running = [task for task in world.tasks if task.state is TaskState.LEASED]
        pair.apply([command], 0, 0)
        if isinstance(command, commands.Confirm | Enqueue):
            assert all(task.state is TaskState.LEASED for task in running)
        assert sum(task.state is TaskState.LEASED for task in world.tasks) <= 1
        pair.apply([], 100, 100)
        pair.replicas[1] = Machine.load(pair.replicas[1].dump())
        pair.replicas[1].check_invariants()


def new(number: int, policy: OnConflict, unique_ms: int = 0) -> NewTask:
    options = TaskOptions(unique_key="u", on_conflict=policy, unique_ms=unique_ms)
    return NewTask(task_id(number), b"", options=options)


@settings(deadline=None, max_examples=examples(40))
@given(st.sampled_from(list(OnConflict)), st.sampled_from(["waiting", "leased", "over"]))
def test_enqueue_with_a_held_key_follows_its_conflict_policy(
    policy: OnConflict, holder: str
) -> None:
    play = Play()
    play.apply(Enqueue("a", [new(1, OnConflict.REJECT)]))
    leases = play.lease("a") if holder != "waiting" else []
    if holder == "over":
        play.ack(leases[0])
    hash_before = play.machine.state_hash
    reply = play.one(Enqueue("a", [new(2, policy)]))
    if holder == "over" or (holder == "waiting" and policy is OnConflict.REPLACE):
        assert isinstance(reply, Enqueued) and reply.tasks[0].created
        expected = TaskState.DONE if holder == "over" else TaskState.CANCELLED
        assert play.state(task_id(1)) is expected
    elif policy is OnConflict.EXISTING:
        assert isinstance(reply, Enqueued)
        (enqueued,) = reply.tasks
        assert (enqueued.id, enqueued.state, enqueued.created) == (
            task_id(1),
            play.state(task_id(1)),
            False,
        )
        assert play.machine.task(task_id(2)) is None
        assert play.machine.state_hash == hash_before
    else:
        assert isinstance(reply, Rejected) and reply.code == "key_taken"
        assert play.machine.state_hash == hash_before


@settings(deadline=None, max_examples=examples(40))
@given(st.integers(1, 5_000), st.integers(0, 6_000), st.booleans())
def test_timed_key_is_held_for_exactly_its_duration(
    unique_ms: int, passed_ms: int, is_done: bool
) -> None:
    play = Play()
    play.apply(Enqueue("a", [new(1, OnConflict.REJECT, unique_ms)]))
    if is_done:
        play.ack(play.lease("a")[0])
    play.apply(wall_ms=passed_ms)
    reply = play.one(Enqueue("a", [new(2, OnConflict.REJECT)]))
    assert isinstance(reply, Rejected) == (passed_ms < unique_ms)


@settings(deadline=None, max_examples=examples(40))
@given(st.permutations(list(OnConflict)), st.integers(0, 3))
def test_retried_enqueue_gets_the_same_response(policies: list[OnConflict], times: int) -> None:
    play = Play()
    enqueues = [
        Enqueue("a", [new(number, policy)]) for number, policy in enumerate(policies, start=1)
    ]
    for enqueue in enqueues:
        play.apply(enqueue)
    known = [each for each in enqueues if play.machine.task(each.tasks[0].id) is not None]
    hash_before = play.machine.state_hash
    for enqueue in known * times:
        reply = play.one(enqueue)
        assert isinstance(reply, Enqueued)
        assert (reply.tasks[0].id, reply.tasks[0].created) == (enqueue.tasks[0].id, False)
    assert play.machine.state_hash == hash_before
