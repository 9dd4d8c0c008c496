"""The event checks report exactly the subscribers that received wrong events."""

from raftq.protocol.events import TaskEvent
from raftq.protocol.fields import TaskState
from raftq.selftest.checks.events import ReceivedEvents, check_events

A, B, C = (bytes([number]) * 16 for number in (1, 2, 3))
READY, LEASED, DONE = TaskState.READY, TaskState.LEASED, TaskState.DONE
MOVES = {
    4: [(READY, "mail", [A, B]), (READY, "fax", [C])],
    6: [(LEASED, "mail", [A])],
    7: [(DONE, "mail", [A])],
}
ALL = [
    TaskEvent(4, 0, 1_000, A, "mail", READY),
    TaskEvent(4, 1, 1_000, B, "mail", READY),
    TaskEvent(4, 2, 1_000, C, "fax", READY),
    TaskEvent(6, 0, 1_000, A, "mail", LEASED),
    TaskEvent(7, 0, 1_000, A, "mail", DONE),
]


def rules(*runs: list[TaskEvent]) -> list[str]:
    """Return the violated rules when subscribers receive these events."""
    followed = [ReceivedEvents("subscriber", received) for received in runs]
    return [violation.rule for violation in check_events(followed, MOVES)]


def test_subscriber_may_start_and_stop_anywhere() -> None:
    assert not rules(ALL, ALL[1:], ALL[3:4], [])


def test_missing_event_is_a_violation() -> None:
    assert rules(ALL[:2] + ALL[3:]) == ["event-missing"]
    assert rules(ALL[:1] + ALL[4:]) == ["event-missing"]


def test_duplicate_or_reordered_event_is_a_violation() -> None:
    assert rules([*ALL[:2], ALL[1]]) == ["event-order"]
    assert rules([ALL[4], ALL[3]]) == ["event-order"]


def test_invented_event_is_a_violation() -> None:
    assert rules([TaskEvent(6, 0, 1_000, B, "mail", LEASED)]) == ["event-false"]
    assert rules([TaskEvent(5, 0, 1_000, A, "mail", LEASED)]) == ["event-false"]
    assert rules([TaskEvent(6, 0, 1_000, A, "fax", LEASED)]) == ["event-false"]
