"""During a shortage, the remaining disk space and memory go to workers that drain the backlog."""

import pytest
from tests.support.state_machine.machines import Driver, task_id

from raftq.protocol import limits
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Cancel,
    EnqueuePart,
    Extend,
    ExtendItem,
    Fail,
    FailItem,
    KeyedSignal,
    KeyedSignalWithStart,
    RecordFailures,
    RecordStep,
    SetQueue,
    SetSchedule,
    Signal,
    SignalWithStart,
    Suspend,
    SuspendItem,
    Sweep,
)
from raftq.protocol.errors import DiskFull, QueueFull, RateLimited
from raftq.protocol.fields import SweepAction
from raftq.protocol.limits import KIB, MIB
from raftq.protocol.options import NewTask, QueueChanges, Schedule, TaskFilter
from raftq.protocol.steps import FailedStep
from raftq.protocol.topics import Bind, Unbind
from raftq.protocol.values import AddToValue, DeleteValues, SetValue
from raftq.server.admission.checks import admit
from raftq.server.admission.chosen_tasks import choose_tasks, needs_choice
from raftq.server.admission.reserve import Reserve


class Leader(Driver):
    def __init__(self, spare_bytes=100 * MIB, short="disk"):
        super().__init__()
        self.spare_bytes, self.short = spare_bytes, short
        self.reserve = Reserve(
            lambda: self.short == "disk",
            lambda: self.short == "memory",
            lambda: self.spare_bytes,
            lambda percent: (percent - self.used_percent) * MIB,
        )
        self.used_percent = 0

    def use_memory(self, percent):
        self.short, self.used_percent = "memory", percent

    def admit(self, command):
        return self.reserve.admit(command, self.machine)

    def leased(self, *numbers):
        self.enqueue(*numbers)
        return [each.token for each in self.lease(len(numbers))]

    def accepted(self, command):
        """Return how often a command is accepted before it is rejected."""
        for count in range(10_000):
            try:
                self.admit(command)
            except DiskFull:
                return count
        pytest.fail("the command is never rejected")


def schedule(size_bytes):
    return SetSchedule("s", Schedule("q", bytes(size_bytes), every_ms=1_000))


@pytest.mark.parametrize(("short", "error"), [("disk", DiskFull), ("memory", RateLimited)])
@pytest.mark.parametrize(
    "command", [SetValue("k", 0, b""), AddToValue("k", 1, 0), schedule(64 * KIB)]
)
def test_writes_that_finish_no_task_are_rejected_until_the_shortage_ends(short, error, command):
    leader = Leader(short=short)
    with pytest.raises(error):
        leader.admit(command)
    leader.short = None
    assert leader.admit(command) is command


def test_at_the_floor_only_small_failures_and_notes_are_recorded():
    leader = Leader(spare_bytes=0)
    (token,) = leader.leased(1)
    small, large = ([FailedStep("ship", 1, "x", True, bytes(size))] for size in (10, 16 * KIB))
    assert leader.admit(RecordFailures(token, small))
    for command in (
        RecordFailures(token, large),
        RecordStep(token, "refund", b"", failures=large),
        RecordStep(token, "refund", b"", note=bytes(16 * KIB)),
        RecordStep(token, "refund", bytes(16 * KIB)),
    ):
        with pytest.raises(DiskFull):
            leader.admit(command)


def test_each_lease_pays_for_one_result_of_the_largest_size():
    leader = Leader()
    leader.leased(1, 2, 3)
    assert leader.accepted(SetValue("k", 0, bytes(limits.RESULT_BYTES_MAX))) == 3
    assert leader.accepted(AddToValue("k", 1, 0)) > 10


def test_large_values_stop_early_enough_to_leave_space_for_small_ones():
    leader = Leader(spare_bytes=4 * MIB)
    leader.leased(1)
    assert leader.accepted(SetValue("k", 0, bytes(256 * KIB))) == 0
    assert leader.accepted(SetValue("k", 0, bytes(16 * KIB))) > 10


def test_at_the_floor_a_lease_still_pays_for_a_few_small_values():
    leader = Leader(spare_bytes=-1)
    leader.leased(1)
    assert leader.accepted(SetValue("k", 0, bytes(2 * KIB))) == 0
    assert leader.accepted(SetValue("k", 0, bytes(300))) == 16


@pytest.mark.parametrize(
    "stored", [(bytes(MIB), []), (None, [EnqueuePart("q", [NewTask(task_id(9), b"")])])]
)
def test_results_and_follow_ups_pass_down_to_the_floor_and_their_retries_always(stored):
    leader = Leader()
    (token,) = leader.leased(1)
    ack = Ack([AckItem(token, *stored)])
    assert leader.admit(ack) is ack
    leader.spare_bytes = 0
    assert leader.accepted(ack) == 0
    leader.one(ack)
    assert leader.admit(ack) is ack


def test_at_the_floor_leases_are_extended_and_settled_and_state_can_be_removed():
    leader = Leader(spare_bytes=0)
    (token,) = leader.leased(1)
    for command in (Ack([AckItem(token, b"small")]), Cancel([task_id(1)]), DeleteValues(["k"])):
        assert leader.admit(command) is command
    extend = leader.admit(Extend([ExtendItem(token, 1_000, b"progress")]))
    assert extend == Extend([ExtendItem(token, 1_000)])
    fail = leader.admit(Fail([FailItem(token, "x" * 4_000, is_final=True)]))
    assert fail == Fail([FailItem(token, "x" * KIB, is_final=True)])


@pytest.mark.parametrize("command", [SetQueue("new", QueueChanges()), Bind("q", "#"), schedule(9)])
def test_at_the_floor_a_limited_number_of_small_declarations_is_new(command, monkeypatch):
    monkeypatch.setattr(limits, "FLOOR_DECLARATIONS_MAX", 3)
    leader = Leader(spare_bytes=0)
    for pattern in "ab":
        leader.one(leader.admit(Bind("other", pattern)))
    leader.one(Bind("other", "c"))
    assert leader.accepted(command) == 0
    for pattern in "abc":  # The temporary declarations of a worker have expired.
        leader.one(Unbind("other", pattern))
    leader.one(leader.admit(command))
    for pattern in "abc":
        leader.one(Bind("other", pattern))
    assert leader.admit(command) is command  # It exists.


def test_each_shortage_has_its_own_limit_of_declarations(monkeypatch):
    monkeypatch.setattr(limits, "FLOOR_DECLARATIONS_MAX", 1)
    leader = Leader(spare_bytes=0)
    leader.one(leader.admit(Bind("q", "a")))
    assert leader.accepted(Bind("q", "b")) == 0
    leader.short = None
    leader.enqueue(1)
    assert leader.reserve.shortage() is None
    leader.short = "disk"
    assert leader.admit(Bind("q", "b"))


def test_a_large_schedule_can_be_declared_again_except_at_the_floor_of_the_disk():
    leader, command = Leader(), schedule(64 * KIB)
    assert leader.accepted(command) == 0
    leader.one(command)
    assert leader.admit(command) is command
    leader.use_memory(99)
    assert leader.admit(command) is command
    leader.short, leader.spare_bytes = "disk", 0
    assert leader.accepted(command) == 0


def test_the_last_part_of_the_key_value_store_is_left_to_workers(monkeypatch):
    monkeypatch.setattr(limits, "VALUES_KEPT_MAX", 16)
    leader, result = Leader(short=None), SetValue("result", 0, b"1")
    for number in range(15):
        leader.one(leader.admit(SetValue(str(number), 0, b"1")))
    with pytest.raises(QueueFull, match="key-value store"):
        leader.admit(result)
    leader.admit(SetValue("0", 0, b"2"))
    leader.leased(1)
    assert leader.one(leader.admit(result)).is_changed


def test_a_bulk_cancellation_waits_for_the_eviction_of_its_outcomes(monkeypatch):
    monkeypatch.setattr(limits, "RESULTS_KEPT_MAX", 1)
    leader = Leader()
    leader.enqueue(1, 2, 3, 4)
    leader.use_memory(97)
    first, second = (Cancel([task_id(x), task_id(x + 1)]) for x in (1, 3))
    leader.one(leader.admit(first))
    with pytest.raises(RateLimited):
        leader.admit(second)
    leader.admit(Cancel([task_id(3)]))
    leader.pass_wall_ms(limits.RETRY_MEMORY_MS)
    leader.admit(second)


@pytest.mark.parametrize("short", ["disk", "memory"])
@pytest.mark.parametrize(
    "signal",
    [
        Signal(task_id(1), "go", bytes(4 * KIB)),
        SignalWithStart([EnqueuePart("q", [NewTask(task_id(1), b"other")])], "go", b""),
        KeyedSignal(task_id(1), "go", b"", "key"),
        KeyedSignalWithStart([EnqueuePart("q", [NewTask(task_id(1), b"other")])], "go", b"", "key"),
    ],
)
def test_a_signal_passes_once_its_task_waits_for_it(short, signal):
    def send():
        shortages = (lambda: short == "disk"), (lambda: short == "memory")
        return leader.admit(admit(signal, leader.machine, int, Reserve(*shortages, int).shortage))

    leader = Leader(0, short)
    (token,) = leader.leased(1)
    with pytest.raises((DiskFull, RateLimited)):
        send()
    leader.one(leader.admit(Suspend([SuspendItem(token, "w", signals=["go"])])))
    assert send() is signal


def test_a_bulk_action_is_paged_by_size_if_memory_is_scarce():
    leader, sweep = Leader(), Sweep(SweepAction.CANCEL, TaskFilter())
    for token in leader.leased(1, 2, 3):
        leader.one(RecordStep(token, "draft", bytes(600 * KIB)))
    assert needs_choice(leader.machine, sweep, 50 * MIB)
    assert not needs_choice(leader.machine, sweep, 500 * MIB)
    page = choose_tasks(leader.machine, sweep)
    assert (page.sequences, page.next_after) == ([1, 2], 2)
