"""The rules for limits report exactly the leases that exceed one."""

from raftq.protocol.fields import TaskState
from raftq.protocol.options import KeyLimit, Rate
from raftq.protocol.task_limits import NO_LIMIT, DeclareLimit, LimitedTask, SetOverride
from raftq.selftest.checks.task_limits import LimitedCall, LogEntry, check_limits
from raftq.selftest.checks.task_model import Move


def rules(total, per_fair_key, *starts):
    """Return the violated rules for these leases, each a fair key and a time in milliseconds."""
    declaration = DeclareLimit("k", total, per_fair_key, [LimitedTask("q", "export")])
    entries, moves, calls = {1: LogEntry(0, [declaration])}, [], {}
    for index, (fair_key, at_ms) in enumerate(starts, 2):
        task_id = index.to_bytes(16)
        entries[index] = LogEntry(at_ms, [])
        calls[task_id] = LimitedCall("q", "export", None, fair_key)
        moves.append(Move(index, TaskState.LEASED, "q", task_id))
    return [violation.rule for violation in check_limits(moves, entries, calls)]


def test_starts_never_exceed_a_rate():
    each_second = KeyLimit(rate=Rate(1, 1_000))
    assert not rules(each_second, NO_LIMIT, ("a", 0), ("b", 1_000))
    assert rules(each_second, NO_LIMIT, ("a", 0), ("b", 990)) == ["over-rate"]
    assert not rules(NO_LIMIT, each_second, ("a", 0), ("b", 0), ("a", 1_000))
    assert rules(NO_LIMIT, each_second, ("a", 0), ("b", 0), ("a", 990)) == ["over-rate"]


def test_leases_never_exceed_the_concurrency_of_a_fair_key():
    assert not rules(NO_LIMIT, KeyLimit(1), ("a", 0), ("b", 0))
    assert rules(NO_LIMIT, KeyLimit(1), ("a", 0), ("a", 0)) == ["over-limit"]


def test_the_keyless_call_of_a_released_client_is_never_parked_without_an_override():
    declaration = DeclareLimit("k", KeyLimit(1), NO_LIMIT, [LimitedTask("q", "export")])

    def parking(index, *others, is_released=True):
        calls = {bytes(16): LimitedCall("q", "export", None, None, is_released)}
        moves = [
            Move(index, TaskState.READY, "q", bytes(16)),
            Move(9, TaskState.BLOCKED, "q", bytes(16)),
        ]
        return [
            x.rule for x in check_limits(moves, {2: LogEntry(0, [declaration, *others])}, calls)
        ]

    assert parking(3) == ["opt-out-parked"]
    assert not parking(3, is_released=False)
    assert not parking(3, SetOverride("q", "export", KeyLimit(1)))
    assert not parking(1), "a new limit binds the calls that wait"
