"""Scenarios for the rules that the random histories of `recorded_entries.py` rarely reach.

Add one for each rule of a new entry version. `tests/property/test_released_entries.py` disables the
rules one at a time, and fails if the recording does not detect that.
"""

from collections.abc import Callable, Iterator
from functools import partial
from random import Random
from typing import Final

from tests.support.state_machine.contests import FEATURES, HOUR_MS, random_contest
from tests.support.state_machine.machines import START_AT_MS, entry, task_id
from tests.support.state_machine.play import Play

from raftq.protocol.commands import (
    Ack,
    AckItem,
    AgainItem,
    Cancel,
    Checkpoint,
    ChosenLease,
    Command,
    Confirm,
    EndRuns,
    Enqueue,
    EnqueueFollowUps,
    EnqueuePart,
    EvictRecorded,
    Fail,
    FailItem,
    FireSchedule,
    FreeSlots,
    Lease,
    SetLimit,
    SetQueue,
    SetQuota,
    SetSchedule,
    SetTimeBack,
    Signal,
)
from raftq.protocol.fields import OnConflict, TaskState
from raftq.protocol.groups import CopySettings, JoinGroup, SpreadQueue, SpreadSettings
from raftq.protocol.history import MarkSecrets
from raftq.protocol.options import (
    KeyLimit,
    NewTask,
    QueueChanges,
    Quota,
    Rate,
    Schedule,
    TaskOptions,
)
from raftq.protocol.placement import in_group
from raftq.protocol.steps import REPAIR_SIGNAL
from raftq.protocol.task_limits import (
    NO_LIMIT,
    DeclareLimit,
    LimitedTask,
    SetOverride,
    WithdrawLimit,
)
from raftq.protocol.topics import Bind, OverridingPublish, Publish, PublishFollowUp
from raftq.protocol.values import AddToValue, DeleteValues, ReleaseResults, SetResult, SetValue
from raftq.protocol.versions import Since

_DECLARATION: Final = DeclareLimit("k", KeyLimit(1), NO_LIMIT, [LimitedTask("a", "f")])
_SCHEDULE: Final = Schedule("a", b"", every_ms=1_000, options=TaskOptions(name="f"))


def _new(number: int, **options) -> NewTask:
    return NewTask(task_id(number), b"", options=TaskOptions(**options) if options else None)


def _apply_as_released_client(play: Play, *commands: Command) -> None:
    play.index += 1
    raw = entry(*commands, wall_at_ms=play.wall_at_ms, released=[*range(len(commands))])
    play.machine.apply(raw, play.index)


def _tick(play: Play, task: NewTask, late_ms: int = 0) -> None:
    """Fire the next tick of the only schedule, and pass the time until then."""
    (status,) = play.machine.schedules.statuses()
    at_ms = status.next_at_ms
    fire = FireSchedule(status.name, status.revision, at_ms, at_ms + 1_000, task)
    play.apply(fire, wall_ms=max(at_ms + late_ms - play.wall_at_ms, 0))


def _upgrade_to_lanes() -> None:
    """The first entry of version 12 finds a lease, parked tasks and a schedule without a key."""
    play = Play(version=Since.TENANT_LIMITS - 1)
    play.apply(
        SetLimit("k", KeyLimit(1, Rate(1, 500, 2))),
        SetSchedule("s", _SCHEDULE, START_AT_MS + 1_000),
        Enqueue("a", [_new(x, limit_key="k", fair_key=f"tenant {x % 2}") for x in range(1, 6)]),
    )
    (running,) = play.lease(count=5)
    play.version = Since.TENANT_LIMITS
    play.apply(_DECLARATION)
    _tick(play, _new(6, name="f"))
    play.lease(count=5)
    play.ack(running)
    play.drain()


def _released_clients() -> None:
    """A declaration binds no call, follow-up, binding or schedule of a released client."""
    play = Play()
    play.apply(_DECLARATION, Enqueue("a", [_new(1, name="f"), _new(2, name="f")]))
    (running,) = play.lease(count=2)
    _apply_as_released_client(
        play,
        Enqueue("a", [_new(3, name="f"), _new(4, name="g")]),
        Checkpoint(running.token, "spawn", b"", [EnqueuePart("a", [_new(5, name="f")])]),
        Ack([AckItem(running.token, None, [EnqueuePart("a", [_new(6, name="f")])])]),
        Bind("a", "topic", options=TaskOptions(name="f")),
        SetSchedule("s", _SCHEDULE, START_AT_MS + 1_000),
    )
    play.apply(Publish("topic", _new(7)))
    _tick(play, _new(8, name="f"))
    assert len(play.lease(count=10)) == 7
    play.apply(WithdrawLimit(_DECLARATION.tasks), SetLimit("k", NO_LIMIT), _DECLARATION)
    _tick(play, _new(9, name="f"))  # The limit is new, so it binds the schedule too.
    assert not play.lease(count=10)


def _early_results() -> None:
    """Conditional writes, counters and deletions see a released result until it is too old."""
    play = Play()
    for wait_ms in (0, HOUR_MS):
        for command in (
            SetValue("value", 0, b"other", if_absent=True),
            SetResult("result", 0, b"other", if_absent=True),
            AddToValue("counter", 1, 0),
            DeleteValues(["deleted"]),
        ):
            key = command.keys[0] if isinstance(command, DeleteValues) else command.key
            play.apply(SetResult(key, 0, b"7"))
            play.apply(ReleaseResults(0, play.index))
            play.apply(command, wall_ms=wait_ms)
    play.apply(SetResult("counter", 0, b"7"), ReleaseResults(0, play.index + 1))
    play.apply(SetTimeBack(play.wall_at_ms - HOUR_MS), AddToValue("counter", 1, 0))


def _full_cluster() -> None:
    """A freed slot admits a chosen parked task, and follow-ups of the bridges pass the quota."""
    play = Play()
    play.apply(_DECLARATION, Enqueue("a", [_new(x, name="f") for x in (1, 2, 3)]))
    (running,) = play.lease(count=3)
    play.apply(MarkSecrets(running.token, (0, "password")), FreeSlots([running.token]))
    newest = play.machine.task(task_id(3)).sequence
    (chosen,) = play.one(ChosenLease(Lease(["a"], 1, HOUR_MS, "w", "chosen"), [newest])).leases
    play.apply(Bind("b", "topic", priority=1), SetQuota(Quota(tasks_max=1)))
    play.apply(EnqueueFollowUps([EnqueuePart("b", [_new(4)])]), PublishFollowUp("topic", _new(5)))
    play.apply(SetQuota(Quota()), OverridingPublish("topic", _new(6), ["priority"]))
    play.ack(running)
    play.ack(chosen)
    play.apply(*[SetQueue("a", QueueChanges(history_ms=x)) for x in (0, HOUR_MS)], wall_ms=100)
    play.drain()
    play.apply(EvictRecorded(0, play.wall_at_ms + 100), wall_ms=100)


def _unique_ticks() -> None:
    """A `unique_ms` that equals the interval skips no tick, however late the previous one was."""
    play = Play()
    play.apply(SetSchedule("s", _SCHEDULE, START_AT_MS + 1_000))
    for number, late_ms in enumerate((300, 0, 1_500, 0), 1):
        _tick(play, _new(number, unique_key="tick", unique_ms=1_000), late_ms)


def _crashes_and_repairs() -> None:
    """A crash without a delay returns to the front, and a repair is not an unread signal."""
    play = Play()
    play.apply(Enqueue("a", [_new(1), _new(2)]))
    (crashed,) = play.lease()
    play.apply(Fail([FailItem(crashed.token, "killed", 0, is_crash=True)]))
    (running,) = play.lease()
    play.apply(
        *[Signal(running.task_id, name, b"") for name in (REPAIR_SIGNAL, "x", REPAIR_SIGNAL)]
    )
    play.ack(running)


def _follow_ups_before_settings() -> None:
    """An extra group accepts follow-ups on queues that it lacks, and pauses those queues."""
    play = Play()

    def on(queue: str, number: int) -> list[EnqueuePart]:
        return [EnqueuePart(queue, [NewTask(in_group(task_id(number), 1), b"")])]

    play.apply(JoinGroup("home", 1), SpreadQueue(SpreadSettings("a", 1)))
    play.apply(*[Enqueue("a", on("a", number)[0].tasks) for number in (1, 2)])
    first, second = play.lease(count=2)
    play.apply(Checkpoint(first.token, "spawn", b"", on("b", 3)))
    play.apply(Ack([AckItem(first.token, None, on("c", 4))]))
    play.apply(EndRuns([AgainItem(second.token, b"again", follow_ups=on("d", 5))]))
    assert not play.lease("b", "c", "d", count=3)
    play.apply(CopySettings(SpreadSettings("b", 1)))
    assert len(play.lease("b", "c", "d", count=3)) == 1


def _two_phase_calls(seed: int) -> None:
    """Calls with one unique key are enqueued, confirmed, run and cancelled in a random order."""
    rng, play = Random(seed), Play()
    for number in range(1, 40):
        newest = play.tasks()[-3:]
        some_id = rng.choice(newest).id if newest else task_id(1)
        call = _new(
            number,
            unique_key="u",
            on_conflict=rng.choice([*OnConflict]),
            unique_ms=rng.choice([0, 0, 0, 800]),
            confirm_within_ms=rng.choice([0, 900, 900]),
        )
        token = play.starts[-1][1].token if play.starts else 1
        command = rng.choice(
            [
                *[Enqueue("a", [call]), Confirm([some_id])] * 3,
                *[Lease(["a"], 1, HOUR_MS, "w", str(number))] * 2,
                Ack([AckItem(token, None, rng.choice([[], [EnqueuePart("a", [call])]]))]),
                Cancel([some_id]),
            ]
        )
        play.apply(command, wall_ms=rng.choice([0, 1, 1, 300]))


def _replacement_of_a_running_call() -> None:
    """A confirmed replacement waits for a running holder, and then replaces its follow-up."""
    play = Play()
    replacing = {"unique_key": "u", "on_conflict": OnConflict.REPLACE, "confirm_within_ms": 900}
    play.apply(Enqueue("a", [_new(1, unique_key="u")]), Enqueue("a", [_new(2, **replacing)]))
    (holder,) = play.lease()
    play.apply(Confirm([task_id(2)]), wall_ms=1)
    follow_up = EnqueuePart("b", [_new(3, unique_key="u")])
    play.apply(Ack([AckItem(holder.token, None, [follow_up])]), wall_ms=1)
    assert play.state(task_id(3)) is TaskState.CANCELLED
    play.drain()


def _changing_limits(seed: int) -> None:
    """Declarations, overrides and the time change while plain and debounced calls are parked."""
    rng, play = Random(seed), Play()
    limits = [NO_LIMIT, KeyLimit(1), KeyLimit(1), KeyLimit(4), KeyLimit(rate=Rate(1, 700, 1))]
    play.apply(_DECLARATION)
    for number in range(1, 80):
        name, tenant = rng.choice("ffg"), rng.choice([None, "t", "u"])
        call = _new(number, name=name, fair_key=tenant, debounce_key=rng.choice([None, None, "d"]))
        tokens = [task.token for task in play.tasks() if task.state is TaskState.LEASED]
        tasks = [LimitedTask("a", name)]
        change = rng.choice(
            [
                DeclareLimit(rng.choice("kl"), rng.choice(limits), rng.choice(limits), tasks),
                SetOverride("a", name, rng.choice(limits), tenant),
                SetLimit(rng.choice("kl"), rng.choice(limits)),
                rng.choice([WithdrawLimit(tasks), SetTimeBack(play.wall_at_ms - 200)]),
            ]
        )
        command = rng.choice(
            [
                *[Enqueue("a", [call]), Lease(["a"], 3, HOUR_MS, "w", str(number))] * 3,
                *[Ack([AckItem(rng.choice(tokens or [1]))]), change] * 2,
            ]
        )
        play.apply(command, wall_ms=rng.choice([0, 0, 1, 300]))
    play.machine.check_invariants()


def _contest(seed: int) -> None:
    """Streams of calls compete for limits, which takes lanes, turns and reservations."""
    random_contest(seed, {"override", *Random(seed).sample(FEATURES, 3)}).run(1_000)


def scenarios() -> Iterator[Callable[[], None]]:
    """Yield functions that each apply entries to one new state machine, from index 1 on."""
    yield _upgrade_to_lanes
    yield _released_clients
    yield _early_results
    yield _full_cluster
    yield _unique_ticks
    yield _crashes_and_repairs
    yield _follow_ups_before_settings
    yield _replacement_of_a_running_call
    yield from (partial(_changing_limits, seed) for seed in range(20))
    yield from (partial(_two_phase_calls, seed) for seed in range(30))
    yield from (partial(_contest, seed) for seed in range(6))
