"""Corner cases of the rules in the manual that the reference model found."""

from collections.abc import Callable
from uuid import UUID

import msgspec
import pytest
from tests.support.state_machine.machines import Driver, entry, task_id
from tests.support.state_machine.play import ALL, Play

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import (
    Cancel,
    Confirm,
    Edit,
    Enqueue,
    Extend,
    ExtendItem,
    Fail,
    FailItem,
    FireSchedule,
    Requeue,
    RequeueItem,
    SetLimit,
    SetQueue,
    SetSchedule,
    Sweep,
)
from raftq.protocol.fields import (
    BackoffKind,
    OnConflict,
    OnParentFailure,
    Overlap,
    SweepAction,
    TaskState,
)
from raftq.protocol.options import Backoff, KeyLimit, NewTask, QueueChanges, Schedule, TaskOptions
from raftq.protocol.replies import Done, Enqueued, EnqueuedTask, Rejected, Settled, SettledTask
from raftq.protocol.requeue_reason import from_progress, to_progress

EXISTING = OnConflict.EXISTING


def settled(play: Play, command: Cancel | Confirm | Edit) -> SettledTask:
    reply = play.one(command)
    assert isinstance(reply, Settled)
    return reply.items[0]


def test_confirming_a_task_that_expired_is_a_conflict() -> None:
    play = Play()
    options = TaskOptions(confirm_within_ms=100)
    play.apply(Enqueue("a", [NewTask(task_id(1), b"", options=options)]))
    play.apply(wall_ms=100)
    expected = SettledTask(TaskState.EXPIRED, "conflict")
    assert settled(play, Confirm([task_id(1)])) == expected


def test_duplicate_unique_key_returns_the_state_of_the_holder() -> None:
    play = Play()
    tasks = [
        NewTask(task_id(1), b"", delay_ms=5, options=TaskOptions(unique_key="k")),
        NewTask(task_id(2), b"", options=TaskOptions(unique_key="k", on_conflict=EXISTING)),
    ]
    reply = play.one(Enqueue("a", tasks))
    assert isinstance(reply, Enqueued)
    assert reply.tasks == [
        EnqueuedTask(task_id(1), TaskState.SCHEDULED, True),
        EnqueuedTask(task_id(1), TaskState.SCHEDULED, False),
    ]


def test_two_duplicates_of_a_leased_key_holder_both_return_leased() -> None:
    play = Play()
    play.apply(Enqueue("a", [NewTask(task_id(1), b"", options=TaskOptions(unique_key="k"))]))
    play.lease("a")
    options = TaskOptions(unique_key="k", on_conflict=EXISTING)
    reply = play.one(
        Enqueue("a", [NewTask(task_id(each), b"", options=options) for each in (2, 3)])
    )
    assert isinstance(reply, Enqueued)
    assert reply.tasks == [EnqueuedTask(task_id(1), TaskState.LEASED, False)] * 2


def test_task_that_died_in_its_check_queue_still_waits_for_parents_after_confirmation() -> None:
    play = Play()
    options = TaskOptions(
        depends_on=[task_id(1)],
        on_parent_failure=OnParentFailure.WAIT,
        confirm_within_ms=100,
        check_queue="check",
    )
    play.apply(Enqueue("a", [NewTask(task_id(1), b""), NewTask(task_id(2), b"", options=options)]))
    play.apply(wall_ms=100)
    (check,) = play.lease("check")
    play.apply(Fail([FailItem(check.token, "x", is_final=True)]))
    play.apply(Sweep(SweepAction.REDRIVE, ALL))
    play.apply(Confirm([task_id(2)]))
    assert play.state(task_id(2)) is TaskState.BLOCKED
    play.ack(play.lease("a")[0])
    assert play.state(task_id(2)) is TaskState.READY


def test_removing_a_limit_that_is_not_set_changes_nothing_however_many_are_set(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "LIMITS_MAX", 1)
    play = Play()
    play.apply(SetLimit("a", KeyLimit(concurrency=1)))
    assert play.one(SetLimit("b", KeyLimit())) == Done(False, 2)


@pytest.mark.parametrize("priority", [None, 5])
def test_an_edit_that_changes_nothing_keeps_a_tasks_place(priority: int | None) -> None:
    play = Play()
    play.apply(Enqueue("a", [NewTask(task_id(each), b"") for each in (1, 2)]))
    (lease,) = play.lease("a")
    play.apply(Fail([FailItem(lease.token, "x")]))
    before = play.machine.state_hash
    edited = settled(play, Edit(task_id(1), priority=priority))
    assert edited == SettledTask(TaskState.READY)
    assert play.machine.state_hash == before
    assert [each.task_id for each in play.lease("a", count=2)] == [task_id(2), task_id(1)]


def test_cancelled_attempt_stays_counted() -> None:
    play = Play()
    play.apply(Enqueue("a", [NewTask(task_id(1), b"")]))
    (lease,) = play.lease("a")
    play.apply(Cancel([task_id(1)]))
    attempts: list[int] = []
    for _ in range(2):
        status = play.machine.task(task_id(1))
        assert status is not None
        attempts.append(status.attempts)
        play.ack(lease)
    assert attempts == [1, 1]


def test_every_prefix_of_an_entry_is_rejected() -> None:
    machine = Machine()
    whole = entry(Cancel([task_id(1)]))
    for length in range(len(whole)):
        applied = machine.apply(whole[:length], 1)
        assert applied.rejected is not None and not applied.replies


def test_worker_is_still_notified_of_a_cancellation_after_a_snapshot() -> None:
    play = Play()
    play.apply(Enqueue("a", [NewTask(task_id(1), b"")]))
    (lease,) = play.lease("a")
    play.apply(Cancel([task_id(1)]))
    cancelled = SettledTask(TaskState.CANCELLED, "cancelled")
    assert [play.ack(lease), play.ack(lease)] == [cancelled, cancelled]
    play.machine = Machine.load(play.machine.dump())
    assert play.ack(lease) == cancelled


def test_parent_of_evicted_children_survives_a_snapshot() -> None:
    play = Play()
    child = NewTask(task_id(2), b"", options=TaskOptions(depends_on=[task_id(1)]))
    play.apply(Enqueue("a", [NewTask(task_id(1), b""), child, NewTask(task_id(3), b"")]))
    play.apply(Cancel([task_id(2)]))
    dumped = list(play.machine.dump())
    assert list(Machine.load(dumped).dump()) == dumped


# ---------------------------------------------------------------- edits of what is being checked


def being_checked() -> Play:
    """Return a play in which task 1 of queue a, and another one, are in the check queue."""
    play = Play()
    options = TaskOptions(confirm_within_ms=100, check_queue="check")
    play.apply(Enqueue("a", [NewTask(task_id(each), b"", options=options) for each in (1, 2)]))
    play.apply(wall_ms=100)
    return play


@pytest.mark.parametrize("is_delay", [True, False], ids=["delay", "instant"])
def test_start_edited_in_the_check_queue_applies_after_confirmation(
    is_delay: bool,
) -> None:
    play = being_checked()
    at_ms = play.wall_at_ms + 5_000
    before = play.machine.state_hash
    change = (5_000, None) if is_delay else (None, at_ms)
    assert settled(play, Edit(task_id(1), *change)) == SettledTask(TaskState.READY)
    assert play.machine.state_hash != before
    play.machine = Machine.load(play.machine.dump())
    assert [each.task_id for each in play.lease("check", count=2)] == [task_id(1), task_id(2)]
    assert settled(play, Confirm([task_id(1)])) == SettledTask(TaskState.SCHEDULED)
    status = play.machine.task(task_id(1))
    assert status is not None and status.not_before_at_ms == at_ms
    play.apply(wall_ms=5_000)
    assert [each.task_id for each in play.lease("a")] == [task_id(1)]


def test_priority_edited_in_the_check_queue_keeps_the_start_time() -> None:
    play = being_checked()
    assert settled(play, Edit(task_id(2), priority=0)) == SettledTask(TaskState.READY)
    assert [each.task_id for each in play.lease("check")] == [task_id(2)]
    assert settled(play, Confirm([task_id(2)])) == SettledTask(TaskState.READY)


# ---------------------------------------------------------------- crashes


def test_reported_crash_is_followed_by_a_backoff() -> None:
    play = Play()
    backoff = Backoff(base_ms=1_000, kind=BackoffKind.EXPONENTIAL, jitter_percent=0)
    play.apply(SetQueue("a", QueueChanges(backoff=backoff)))
    play.apply(Enqueue("a", [NewTask(task_id(1), b"")]))
    for pause_ms in (1_000, 2_000, 4_000):
        (lease,) = play.lease("a")
        play.apply(Fail([FailItem(lease.token, "killed", is_crash=True)]))
        play.apply(wall_ms=pause_ms - 1)
        assert play.state(task_id(1)) is TaskState.SCHEDULED
        play.apply(wall_ms=1)
        assert play.state(task_id(1)) is TaskState.READY
    status = play.machine.task(task_id(1))
    assert status is not None and (status.crashes, status.failures) == (3, 0)


# ---------------------------------------------------------------- schedules that replace


def replacing(options: TaskOptions) -> tuple[Play, FireSchedule]:
    """Return a play in which a schedule's task is waiting, and the tick that would replace it."""
    play = Play()
    schedule = Schedule("a", b"", every_ms=1_000, overlap=Overlap.REPLACE, options=options)
    play.apply(SetSchedule("s", schedule, play.wall_at_ms))
    ticks = [play.wall_at_ms + each for each in (0, 1_000, 2_000)]
    first, second = (
        FireSchedule(
            "s", 1, ticks[each], ticks[each + 1], NewTask(task_id(each), b"", options=options)
        )
        for each in (0, 1)
    )
    play.apply(first)
    return play, second


def test_schedule_keeps_its_previous_task_if_the_next_is_rejected() -> None:
    play, tick = replacing(TaskOptions(unique_key="k", unique_ms=60_000))
    assert isinstance(play.one(tick), Done)
    assert play.state(task_id(0)) is TaskState.READY and play.machine.task(task_id(1)) is None
    (status,) = play.machine.schedules.statuses()
    assert (status.runs, status.skipped) == (1, 1)


@pytest.mark.parametrize("is_leased", [False, True])
def test_schedule_replaces_its_previous_task_that_has_the_same_unique_key(
    is_leased: bool,
) -> None:
    play, tick = replacing(TaskOptions(unique_key="k"))
    if is_leased:
        play.lease("a")
    play.apply(tick)
    assert play.state(task_id(0)) is TaskState.CANCELLED
    assert play.state(task_id(1)) is TaskState.READY
    (status,) = play.machine.schedules.statuses()
    assert (status.runs, status.skipped) == (2, 0)


# ---------------------------------------------------------------- ids in texts


def test_messages_format_task_ids_as_uuids() -> None:
    play = Play()
    shown = str(UUID(bytes=task_id(1)))
    ordered, child = TaskOptions(order_key="k"), TaskOptions(depends_on=[task_id(1)])
    play.apply(
        Enqueue("a", [NewTask(task_id(each), b"", options=ordered) for each in (1, 2)]),
        Enqueue("a", [NewTask(task_id(3), b"", options=child)]),
    )
    facts = {
        2: {"key": "k", "held_by": shown, "before": 1},
        3: {"parents": [shown], "waits_for": 1},
    }
    for number, expected in facts.items():
        why = play.machine.why(task_id(number))
        assert why is not None and shown in why.reasons[0].text
        assert why.reasons[0].facts == expected
    rejection = play.one(Enqueue("b", [NewTask(task_id(1), b"")]))
    assert isinstance(rejection, Rejected) and shown in rejection.message


def test_evicted_key_holder_is_not_confused_with_a_new_task_of_the_same_id() -> None:
    driver = Driver()
    options = TaskOptions(
        unique_key="key",
        unique_ms=2 * limits.RESULT_RETENTION_MS,
        on_conflict=OnConflict.EXISTING,
    )
    driver.one(Enqueue("q", [NewTask(task_id(1), b"", options=options)]))
    driver.one(Cancel([task_id(1)]))
    driver.forget()
    assert driver.machine.was_forgotten(task_id(1))
    again = [NewTask(task_id(2), b"", options=options), NewTask(task_id(1), b"")]
    assert driver.one(Enqueue("q", again)) == Enqueued(
        [
            EnqueuedTask(task_id(1), TaskState.CANCELLED, False),
            EnqueuedTask(task_id(1), TaskState.READY, True),
        ]
    )


@pytest.mark.parametrize("encode", [msgspec.msgpack.encode, msgspec.json.encode])
def test_why_reports_the_requeue_reason_of_a_worker(encode: Callable[[str], bytes]) -> None:
    play = Play()
    play.apply(Enqueue("a", [NewTask(task_id(1), b"")]))
    (lease,) = play.lease("a")
    play.apply(
        Extend([ExtendItem(lease.token, 1_000, encode(to_progress("no task is named 'pay'")))])
    )
    play.apply(Requeue([RequeueItem(lease.token, 10_000)]))
    why = play.machine.why(task_id(1))
    assert why is not None and [each.rule for each in why.reasons] == ["not_before", "given_back"]
    assert "no task is named 'pay'" in why.reasons[1].text


def test_why_does_not_report_ordinary_progress_as_a_reason() -> None:
    assert from_progress(msgspec.msgpack.encode("half of it")) == from_progress(None) == ""
    assert from_progress(msgspec.msgpack.encode(["given back: x"])) == ""
