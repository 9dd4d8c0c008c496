"""A two-phase task that is never confirmed displaces no other call with its unique key."""

import pytest
from tests.support.state_machine.machines import task_id
from tests.support.state_machine.play import Play

from raftq.core.machine import Machine
from raftq.protocol.commands import (
    Ack,
    AckItem,
    AgainItem,
    Cancel,
    Confirm,
    EndRuns,
    Enqueue,
    EnqueuePart,
    Fail,
    FailItem,
    FireSchedule,
    SetSchedule,
)
from raftq.protocol.fields import OnConflict, OnParentFailure, TaskState
from raftq.protocol.options import NewTask, Schedule, TaskOptions


def call(number, policy, within_ms=1_000, payload=None, **more):
    options = TaskOptions(
        unique_key="k", on_conflict=OnConflict(policy), confirm_within_ms=within_ms, **more
    )
    return NewTask(task_id(number), payload or bytes([number]), options=options)


def enqueue(play, *args, **kwargs):
    return play.one(Enqueue("a", [call(*args, **kwargs)]))


def ready(play):
    return [task.id for task in play.tasks() if task.state is TaskState.READY]


@pytest.mark.parametrize("unique_ms", [0, 60_000])
@pytest.mark.parametrize(
    ("steps", "with_existing", "with_replace"),
    [
        ("prepare1 plain2", 2, 2),
        ("prepare1 plain2 confirm1", 2, 2),
        ("plain1 prepare2", 1, 1),
        ("plain1 prepare2 confirm2", 1, 2),
        ("prepare1 confirm1 prepare2", 1, 1),
        ("prepare1 prepare2 confirm1", 1, 1),
        ("prepare1 prepare2 confirm2", 2, 2),
        ("prepare1 prepare2 confirm1 confirm2", 1, 2),
        ("prepare1 prepare2 confirm2 confirm1", 2, 2),
        ("plain1 prepare2 prepare3 confirm3 confirm2", 1, 3),
    ],
)
def test_exactly_one_committed_call_runs(steps, with_existing, with_replace, unique_ms):
    for policy, winner in (("existing", with_existing), ("replace", with_replace)):
        play = Play()
        for step in steps.split():
            action, number = step[:-1], int(step[-1])
            task = call(number, policy, 0 if action == "plain" else 1_000, unique_ms=unique_ms)
            command = Confirm([task.id]) if action == "confirm" else Enqueue("a", [task])
            play.apply(command, command)  # The second one is a retry.
        play.apply(wall_ms=2_000)
        assert ready(play) == [task_id(winner)]
        assert enqueue(play, 9, "reject", 0).code == "key_taken"


def test_equal_calls_share_a_task_until_the_later_deadline():
    play = Play()
    enqueue(play, 1, "existing", payload=b"same")
    play.apply(wall_ms=900)
    assert enqueue(play, 2, "existing", payload=b"same").tasks[0].id == task_id(1)
    play.apply(wall_ms=900)
    play.apply(Confirm([task_id(1)]))
    assert ready(play) == [task_id(1)]


@pytest.mark.parametrize("end", ["expired", "cancelled", "acked by its check"])
def test_unique_for_ends_with_a_task_that_was_never_confirmed(end):
    play = Play()
    enqueue(play, 1, "reject", unique_ms=60_000, check_queue=None if end == "expired" else "c")
    assert enqueue(play, 2, "reject").code == "key_taken"
    play.apply(wall_ms=1_000)
    if end == "cancelled":
        play.apply(Cancel([task_id(1)]))
    elif end != "expired":
        play.ack(play.lease("c")[0])
    assert enqueue(play, 2, "reject").tasks[0].created


@pytest.mark.parametrize("policy", OnConflict)
@pytest.mark.parametrize("route", ["tick", "follow-up"])
def test_work_without_a_caller_passes_an_unconfirmed_holder(route, policy):
    play, task = Play(), call(2, policy, 0)
    enqueue(play, 1, policy)
    if route == "tick":
        revision = play.one(SetSchedule("s", Schedule("a", b"", every_ms=1_000), 1)).index
        play.apply(FireSchedule("s", revision, 1, 1_001, task=task))
    else:
        play.apply(Enqueue("b", [NewTask(task_id(3), b"")]))
        token = play.lease("b")[0].token
        play.apply(Ack([AckItem(token, None, [EnqueuePart("a", [task])])]))
    assert ready(play) == [task.id]


@pytest.mark.parametrize(("queue", "winner"), [("a", 1), ("other", 2)])
def test_confirmed_replacement_cancels_a_newer_duplicate_only_in_its_queue(queue, winner):
    play = Play()
    enqueue(play, 1, "replace")
    play.apply(Enqueue(queue, [call(2, "existing", 0)]), Confirm([task_id(1)]))
    assert ready(play) == [task_id(winner)]


@pytest.mark.parametrize("on_parent_failure", OnParentFailure)
@pytest.mark.parametrize("is_holder_newer", [False, True])
@pytest.mark.parametrize("end", ["done", "dead", "cancelled"])
def test_replacement_follows_a_holder_that_has_started(end, is_holder_newer, on_parent_failure):
    play = Play()
    calls = [call(1, "existing", 0), call(2, "replace", on_parent_failure=on_parent_failure)]
    for task in reversed(calls) if is_holder_newer else calls:
        play.apply(Enqueue("a", [task]))
    (lease,) = play.lease("a")
    play.apply(Confirm([task_id(2)]), Confirm([task_id(2)]))
    play.machine = Machine.load(play.machine.dump())
    play.apply(wall_ms=2_000)
    assert (play.state(task_id(1)), ready(play)) == (TaskState.LEASED, [])
    assert enqueue(play, 3, "replace", 0).code == "key_taken"
    ends = {
        "done": Ack([AckItem(lease.token)]),
        "dead": Fail([FailItem(lease.token, "error", is_final=True)]),
        "cancelled": Cancel([task_id(1)]),
    }
    play.apply(ends[end])
    assert (play.state(task_id(1)), ready(play)) == (end, [task_id(2)])
    enqueue(play, 3, "replace", 0)
    assert ready(play) == [task_id(3)]


def test_only_the_latest_replacement_follows_a_holder_that_has_started():
    play = Play()
    for number, within_ms in enumerate([0, 1_000, 1_000], start=1):
        enqueue(play, number, "replace", within_ms)
    (lease,) = play.lease("a")
    play.apply(Confirm([task_id(2), task_id(3)]))
    assert ready(play) == []
    play.ack(lease)
    assert (play.state(task_id(2)), ready(play)) == (TaskState.CANCELLED, [task_id(3)])


def with_waiting_replacement():
    play = Play()
    enqueue(play, 1, "replace", 0)
    enqueue(play, 2, "replace")
    (lease,) = play.lease("a")
    play.apply(Confirm([task_id(2)]))
    return play, lease.token


def test_started_holder_keeps_its_key_whatever_happens_to_its_replacement():
    play, _ = with_waiting_replacement()
    assert enqueue(play, 3, "existing", 0).tasks[0].id == task_id(1)
    play.apply(Cancel([task_id(2)]))
    assert enqueue(play, 3, "reject", 0).code == "key_taken"


@pytest.mark.parametrize("policy", OnConflict)
def test_replacement_takes_the_place_of_the_holders_follow_up(policy):
    play, token = with_waiting_replacement()
    play.apply(Ack([AckItem(token, None, [EnqueuePart("a", [call(3, policy, 0)])])]))
    assert [task.state for task in play.tasks()] == ["done", "ready", "cancelled"]


def test_replacement_takes_the_place_of_the_holders_next_round():
    play, token = with_waiting_replacement()
    play.apply(EndRuns([AgainItem(token, b"next")]))
    assert [task.state for task in play.tasks()] == ["cancelled", "ready"]


def test_newer_call_replaces_both_a_failed_holder_and_its_replacement():
    play, token = with_waiting_replacement()
    play.apply(Fail([FailItem(token, "error")]))
    enqueue(play, 3, "replace", 0)
    assert [task.state for task in play.tasks()] == ["cancelled", "cancelled", "ready"]


def test_older_entries_keep_their_effect():
    play = Play(version=11)
    enqueue(play, 1, "replace", 0)
    enqueue(play, 2, "replace")
    assert enqueue(play, 3, "existing", 0).tasks[0].id == task_id(2)
    assert ready(play) == []
