"""The commands that form an installation, and what each of its groups rejects."""

import pytest
from msgspec.structs import astuple, replace
from tests.support.state_machine.machines import LEASE_MS, Driver, task_id, use_entry_version

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    AgainItem,
    Cancel,
    Checkpoint,
    Confirm,
    DeleteQueue,
    Edit,
    EndRuns,
    Enqueue,
    EnqueuePart,
    EnqueueParts,
    Fail,
    FailItem,
    FoundCluster,
    GroupDeleteQueue,
    GroupSetQueue,
    GroupSweep,
    Lease,
    SetLimit,
    SetQueue,
    SetSchedule,
    Signal,
    Sweep,
)
from raftq.protocol.fields import SweepAction
from raftq.protocol.groups import (
    NEEDS_ALL_GROUPS,
    OTHER_GROUP,
    TAKES_NO_TASKS,
    CopySettings,
    GroupEntry,
    GroupState,
    JoinGroup,
    PreferLeader,
    PutGroup,
    RetireGroup,
    SpreadQueue,
    SpreadSettings,
)
from raftq.protocol.history import Erase, RetryTask
from raftq.protocol.options import (
    KeyLimit,
    NewTask,
    QueueChanges,
    QueueSettings,
    Rate,
    Schedule,
    TaskFilter,
    TaskOptions,
)
from raftq.protocol.placement import first_token, in_group, token_group
from raftq.protocol.replies import Enqueued, Rejected
from raftq.protocol.topics import Bind, Publish
from raftq.protocol.values import AddToValue, SetResult, SetValue
from raftq.protocol.versions import Since

OPEN = GroupEntry(1, "extra", ["127.0.0.1:1"], GroupState.OPEN)
JOIN = JoinGroup("installation", 1)
PAUSE = QueueChanges(paused=True)
PURGE = Sweep(SweepAction.CANCEL, TaskFilter(queue="q"))
HOME_OPTIONS = [
    TaskOptions(unique_key="k"),
    TaskOptions(order_key="k"),
    TaskOptions(limit_key="k"),
    TaskOptions(debounce_key="k"),
    TaskOptions(confirm_within_ms=1_000),
]
PER_GROUP_LIMITS = [
    QueueChanges(concurrency=1),
    QueueChanges(rate=Rate(1)),
    QueueChanges(expires_unused_ms=1_000),
]


class Group(Driver):
    """Continues from a snapshot before every command, so that each rule is tested after one."""

    def __init__(self, *commands):
        super().__init__()
        self.accept(*commands)

    def one(self, command, mark=None):
        self.machine = Machine.load(self.machine.dump())
        return super().one(command, mark)

    def accept(self, *commands):
        for command in commands:
            assert not isinstance(reply := self.one(command), Rejected), reply

    def rejection(self, command):
        """Return the message with which a command is rejected, which must change nothing."""
        self.apply()
        before, reply = self.hashes(), self.one(command)
        assert isinstance(reply, Rejected), reply
        assert self.hashes() == before
        return reply.message

    def spread(self, queue="q"):
        return self.machine.group_table().spread(queue)


def spread(queue="q"):
    return SpreadQueue(SpreadSettings(queue, 1))


def put(entry, replaces=None):
    return PutGroup("installation", entry, replaces)


def new(number, group=1, options=None):
    return NewTask(in_group(task_id(number), group), b"", options=options)


@pytest.fixture
def home():
    return Group(FoundCluster("home"), put(OPEN), spread())


@pytest.fixture
def extra():
    return Group(JOIN, spread())


# ---------------------------------------------------------------- listing, joining and retiring


def test_an_entry_changes_only_if_the_caller_knows_the_current_one(home):
    draining, retired = (replace(OPEN, state=x) for x in (GroupState.DRAINING, GroupState.RETIRED))
    assert home.one(put(draining, OPEN)).is_changed
    assert not home.one(put(draining, OPEN)).is_changed
    for stale in (None, OPEN):
        assert "run this one again" in home.rejection(put(retired, stale))
    assert home.machine.group_table().groups == [draining]


def test_a_cluster_is_listed_once_and_only_by_its_home_group(home, extra):
    assert home.rejection(put(replace(OPEN, number=2)))
    assert "home group's addresses" in home.rejection(put(replace(OPEN, cluster_id="home"), OPEN))
    second = replace(OPEN, number=2, cluster_id="second")
    assert "another installation" in home.rejection(PutGroup("other", second))
    assert "connect to the home group" in extra.rejection(put(second))


@pytest.mark.parametrize(
    "use", [Enqueue("q", [new(1)]), SetQueue("q", PAUSE), SetValue("k", 0, b""), Bind("q", "t")]
)
def test_a_used_cluster_cannot_join(use):
    assert "has been used" in Group(use).rejection(JOIN)


def test_joining_is_idempotent_and_permanent(home, extra):
    assert not extra.one(JOIN).is_changed
    for other in (JoinGroup("installation", 2), JoinGroup("other", 1)):
        assert "already group 1" in extra.rejection(other)
    assert "already group 0" in home.rejection(JOIN)


def test_a_group_retires_only_without_unfinished_and_dead_tasks(extra):
    extra.accept(enqueue := Enqueue("q", [new(1)]))
    assert "(1)" in extra.rejection(RetireGroup())
    (lease,) = extra.lease()
    assert "(1)" in extra.rejection(RetireGroup())
    extra.accept(Fail([FailItem(lease.token, "x", is_final=True)]))
    assert "(1)" in extra.rejection(RetireGroup())
    extra.accept(RetryTask(lease.task_id))
    extra.ack(extra.lease()[0].token)
    assert extra.one(RetireGroup()).is_changed and not extra.one(RetireGroup()).is_changed
    assert TAKES_NO_TASKS in extra.rejection(Enqueue("q", [new(2)]))
    assert not extra.one(enqueue).tasks[0].created, "a retry finds its task"


def test_a_rejected_retirement_counts_resumable_tasks(extra):
    extra.accept(Enqueue("q", [new(1), new(2, options=TaskOptions(depends_on=[new(1).id]))]))
    extra.accept(Fail([FailItem(extra.lease()[0].token, "x", is_final=True)]))
    assert "(2)" in extra.rejection(RetireGroup())
    extra.accept(Cancel([new(1).id]), RetireGroup())


def test_a_task_that_was_moved_or_whose_queue_was_deleted_is_counted_once(extra):
    extra.accept(spread("p"), Enqueue("q", [new(1)]))
    extra.accept(GroupSweep(SweepAction.MOVE, TaskFilter(queue="q"), to_queue="p"))
    extra.accept(GroupDeleteQueue("q"))
    assert "(1)" in extra.rejection(RetireGroup())
    extra.accept(Cancel([new(1).id]), GroupDeleteQueue("p"), RetireGroup())


def test_the_home_group_cannot_retire_or_take_copies(home):
    assert "only an extra group" in home.rejection(RetireGroup())
    assert "only an extra group" in home.rejection(CopySettings(SpreadSettings("q", 9)))


def test_a_restore_keeps_the_role_and_the_token_range_of_each_group(home, extra):
    extra.accept(Enqueue("q", [new(1)]), PreferLeader("n2"))
    (before,) = extra.lease()
    for group in (home, extra):
        table = group.machine.group_table()
        group.machine.begin_new_cluster("f" * 32)
        assert Machine.load(group.machine.dump()).group_table() == table
    (after,) = extra.lease()
    assert after.token > before.token + 10**9
    assert token_group(before.token) == token_group(after.token) == 1
    assert token_group(home.machine.last_token) == 0


@pytest.mark.parametrize("command", [put(OPEN), JOIN, spread(), PreferLeader("n1")])
def test_each_change_is_in_both_hashes(command):
    assert not set(Group(command).hashes()) & set(Group().hashes())


# ---------------------------------------------------------------- settings


def test_the_home_group_keeps_its_settings_and_counts_their_changes():
    home = Group(SetQueue("q", QueueChanges(attempts_max=2)))
    home.accept(SpreadQueue(SpreadSettings("q", 7, QueueSettings(paused=True))))
    assert home.spread() == SpreadSettings("q", 1, QueueSettings(attempts_max=2))
    home.accept(SetQueue("q", PAUSE), SetQueue("q", PAUSE), spread())
    assert home.spread().revision == 2
    home.accept(GroupSetQueue("q", QueueChanges(history_ms=0)))
    assert (home.spread().revision, home.spread().history_ms) == (3, 0)
    home.accept(GroupSetQueue("q", QueueChanges(), 9), GroupSetQueue("q", QueueChanges(), 4))
    assert home.spread().revision == 9


def test_an_extra_group_keeps_the_highest_revision(extra):
    third = SpreadSettings("q", 3, QueueSettings(paused=True, tasks_max=5), 1_000)
    assert extra.one(CopySettings(third)).is_changed
    for late in (CopySettings(SpreadSettings("q", 2)), SpreadQueue(SpreadSettings("q", 9))):
        assert not extra.one(late).is_changed
    assert extra.spread() == third
    extra.accept(CopySettings(SpreadSettings("q", 4)))
    assert extra.spread() == SpreadSettings("q", 4), "a copy also removes limits"
    for kind in (SetQueue, GroupSetQueue):
        assert "needs the home group" in extra.rejection(kind("q", PAUSE))


@pytest.mark.parametrize("changes", PER_GROUP_LIMITS)
def test_a_limit_of_the_whole_queue_and_spreading_exclude_each_other(changes, home):
    assert "cannot be spread" in Group(SetQueue("q", changes)).rejection(spread())
    assert "is spread" in Group(spread()).rejection(SetQueue("q", changes))
    assert "is spread" in home.rejection(GroupSetQueue("q", changes))


def test_a_deleted_queue_is_no_longer_spread(home, extra):
    for group in (home, extra):
        group.accept(GroupDeleteQueue("q"))
        group.forget()
        assert group.machine.group_table().queues == []
    home.accept(SetQueue("q", QueueChanges(concurrency=1)))
    assert TAKES_NO_TASKS in extra.rejection(Enqueue("q", [new(1)]))


def test_the_number_of_spread_queues_is_bounded(home, monkeypatch):
    monkeypatch.setattr(limits, "SPREAD_QUEUES_MAX", 1)
    assert "1 queues are spread" in home.rejection(spread("p"))
    home.accept(spread(), GroupDeleteQueue("q"), spread("p"))


# ---------------------------------------------------------------- what an extra group rejects


@pytest.mark.parametrize(
    "command",
    [
        SetSchedule("s", Schedule("q", b"", every_ms=1_000)),
        SetLimit("k", KeyLimit(1)),
        Bind("q", "t"),
        Publish("t", new(1)),
        SetValue("k", 0, b""),
        SetResult("k", 0, b""),
        AddToValue("k", 1, 0),
    ],
    ids=lambda command: type(command).__name__,
)
def test_an_extra_group_has_only_tasks(extra, command):
    assert "needs the home group" in extra.rejection(command)


@pytest.mark.parametrize(
    ("queue", "task", "text"),
    [
        ("q", NewTask(task_id(3), b""), "needs the home group"),
        ("q", new(3, group=0), "needs the home group"),
        ("q", new(3, group=2), "needs the home group"),
        *(("q", new(3, options=each), "needs the home group") for each in HOME_OPTIONS),
    ],
)
def test_no_command_brings_a_foreign_task_into_an_extra_group(extra, queue, task, text):
    extra.accept(Enqueue("q", [new(1)]))
    (lease,) = extra.lease()
    parts = [EnqueuePart("q", [new(2)]), EnqueuePart(queue, [task])]
    for command in (
        Enqueue(queue, [new(2), task]),
        EnqueueParts(parts),
        Ack([AckItem(lease.token, None, parts)]),
        Checkpoint(lease.token, "spawn", b"", parts),
    ):
        assert text in extra.rejection(command)


def with_follow_up(kind, token, queue, number):
    parts = [EnqueuePart(queue, [new(number)])]
    if kind is Checkpoint:
        return Checkpoint(token, "spawn", b"", parts)
    return kind([AckItem(token, None, parts) if kind is Ack else AgainItem(token, b"x", parts)])


def test_an_enqueue_needs_the_settings_of_its_queue(extra):
    parts = [EnqueuePart("q", [new(1)]), EnqueuePart("other", [new(2)])]
    for command in (Enqueue("other", [new(2)]), EnqueueParts(parts)):
        assert TAKES_NO_TASKS in extra.rejection(command)


@pytest.mark.parametrize("was_deleted", [False, True])
@pytest.mark.parametrize("kind", [Ack, Checkpoint, EndRuns])
def test_a_follow_up_waits_for_the_settings_of_its_queue(extra, kind, was_deleted):
    if was_deleted:
        extra.accept(spread("other"), GroupDeleteQueue("other"))
    extra.accept(Enqueue("q", [new(1)]))
    (lease,) = extra.lease()
    extra.accept(with_follow_up(kind, lease.token, "other", 2))
    assert extra.machine.queue("other").counts["ready"] == 1
    assert not extra.request("r1", 1, queues=["other"]).leases and extra.spread("other") is None
    assert TAKES_NO_TASKS in extra.rejection(Enqueue("other", [new(3)]))
    extra.accept(spread("other"))
    assert [lease.task_id for lease in extra.request("r2", 1, queues=["other"]).leases] == [
        new(2).id
    ]


def test_acks_that_share_an_entry_pause_only_the_queue_without_settings(extra):
    extra.accept(Enqueue("q", [new(1), new(2)]))
    first, second = extra.lease(count=2)
    acks = with_follow_up(Ack, first.token, "q", 3), with_follow_up(Ack, second.token, "other", 4)
    extra.apply(*acks)
    assert extra.machine.queue("other").counts["ready"] == 1
    assert [lease.task_id for lease in extra.request("r", 2, queues=["q", "other"]).leases] == [
        new(3).id
    ]


def test_a_stale_ack_creates_no_queue(extra):
    extra.one(with_follow_up(Ack, first_token(1) + 1, "other", 1))
    assert not extra.machine.has_queue("other")


def test_an_earlier_entry_version_still_rejects_a_follow_up_without_settings(monkeypatch):
    use_entry_version(monkeypatch, Since.FOLLOW_UPS_BEFORE_SETTINGS - 1)
    extra = Group(JOIN, spread(), Enqueue("q", [new(1)]))
    (lease,) = extra.lease()
    assert TAKES_NO_TASKS in extra.rejection(with_follow_up(Ack, lease.token, "other", 2))


def test_a_rejected_command_does_not_affect_its_neighbours_in_an_entry(home, extra):
    for group, own in ((home, 0), (extra, 1)):
        tasks = [new(1, own), new(2, 1 - own), new(3, own)]
        replies = group.apply(*[Enqueue("q", [each]) for each in tasks]).replies
        assert [type(group.machine.answer(x)) for x in replies] == [Enqueued, Rejected, Enqueued]
    first, second = extra.lease(2)
    foreign = [EnqueuePart("q", [new(4, group=0)])]
    extra.apply(Ack([AckItem(first.token, None, foreign)]), Ack([AckItem(second.token)]))
    assert [extra.machine.task(x.task_id).state for x in (first, second)] == ["leased", "done"]


# ---------------------------------------------------------------- what the home group rejects

ELSEWHERE = new(1).id
BY_ID = [
    Cancel([task_id(9), ELSEWHERE]),
    Confirm([ELSEWHERE]),
    Edit(ELSEWHERE, priority=1),
    Signal(ELSEWHERE, "yes", b""),
    RetryTask(ELSEWHERE),
    Erase(ELSEWHERE),
]


@pytest.mark.parametrize("command", BY_ID, ids=lambda command: type(command).__name__)
def test_the_home_group_names_the_group_of_a_task_unless_it_has_that_id(home, command):
    assert f"{OTHER_GROUP}: ask group 1" in home.rejection(command)
    home.accept(Enqueue("other", [new(1)]))
    assert OTHER_GROUP not in getattr(home.one(command), "message", "")


def test_the_home_group_takes_every_task_that_no_listed_group_would_take(home):
    assert OTHER_GROUP in home.rejection(Enqueue("q", [new(1)]))
    keyed = [new(10 + at, options=each) for at, each in enumerate(HOME_OPTIONS)]
    home.accept(Enqueue("q", [new(2, group=0), new(3, group=2), NewTask(task_id(4), b""), *keyed]))


@pytest.mark.parametrize(
    ("unaware", "aware"),
    [
        (SetQueue("q", PAUSE), GroupSetQueue),
        (PURGE, GroupSweep),
        (DeleteQueue("q"), GroupDeleteQueue),
    ],
)
def test_a_request_that_would_reach_only_one_of_several_groups_is_rejected(home, unaware, aware):
    assert NEEDS_ALL_GROUPS in home.rejection(unaware)
    home.accept(aware(*astuple(unaware)), spread())
    home.accept(put(replace(OPEN, state=GroupState.RETIRED), OPEN), unaware)
    Group(spread()).accept(unaware)


def test_requests_for_other_queues_and_for_one_task_need_no_other_group(home):
    home.accept(SetQueue("other", PAUSE), replace(PURGE, filter=TaskFilter(queue="other")))
    home.accept(DeleteQueue("other"), replace(PURGE, after=4, until=5))


@pytest.mark.parametrize("role", [[], [put(OPEN)], [JOIN]], ids=["alone", "home", "extra"])
def test_spread_tasks_move_only_to_spread_queues(role):
    group = Group(*role, spread(), spread("p"))
    for source in ("q", None):
        move = GroupSweep(SweepAction.MOVE, TaskFilter(queue=source), to_queue="other")
        assert "another spread queue" in group.rejection(move)
        group.accept(replace(move, to_queue="p"))
    group.accept(GroupSweep(SweepAction.MOVE, TaskFilter(queue="third"), to_queue="other"))


def test_a_lease_on_a_queue_that_is_not_spread_yet_does_not_prevent_joining():
    Group(Lease(["q"], 1, LEASE_MS, "w", "r")).accept(JOIN)
