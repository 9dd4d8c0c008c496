"""Invalid calls are rejected with messages that use the caller's keywords."""

from collections.abc import Callable
from typing import Any

import pytest

from raftq.client.arguments.rates import Rate
from raftq.client.arguments.task_options import make_task
from raftq.client.arguments.times import in_words
from raftq.client.methods.settings import queue_changes
from raftq.client.transport.frames import request_frame
from raftq.protocol import limits
from raftq.protocol.calls import Call, LeaseCall
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Enqueue,
    Extend,
    ExtendItem,
    SetLimit,
    SetQueue,
    SetSchedule,
)
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge
from raftq.protocol.options import KeyLimit, NewTask, Schedule

ID = bytes(16)


def enqueue(**keywords: Any) -> Call:
    return Enqueue("q", [NewTask(ID, b""), make_task(ID, b"x", keywords)])  # type: ignore[arg-type]  # Wrong ones.


def set_queue(**keywords: Any) -> Call:
    return SetQueue("q", queue_changes(keywords))  # type: ignore[arg-type]  # Wrong ones.


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: LeaseCall(["q"], 1, 72_000_000, "w", "r"), "lease is too long: at most 12h"),
        (lambda: LeaseCall(["q"], 1, 5, "w", "r"), "lease is too short: at least 100ms"),
        (lambda: LeaseCall(["q"], 0, 1_000, "w", "r"), "count must be at least 1"),
        (lambda: LeaseCall([], 1, 1_000, "w", "r"), "queues must have at least 1"),
        (lambda: Extend([ExtendItem(1, 5)]), "lease is too short: at least 100ms"),
        (lambda: enqueue(confirm_within="30d"), "confirm_within is too long: at most 7d"),
        (lambda: enqueue(expires="9999d"), "expires is too long: at most 3660d"),
        (lambda: enqueue(delay="9999d"), "delay is too long: at most 3660d"),
        (lambda: enqueue(backoff="40d"), "backoff: base is too long: at most 30d"),
        (lambda: enqueue(priority=12), "priority must be at most 9"),
        (lambda: enqueue(unique_key="k" * 300), "unique_key is too long: at most 256 characters"),
        (lambda: enqueue(unique_key=7), "unique_key must be text, not int"),
        (lambda: set_queue(concurrency=0), "concurrency must be at least 1"),
        (lambda: set_queue(attempts_max=0), "max_attempts must be at least 1"),
        (lambda: set_queue(result_ttl=0), "result_ttl is too short: at least 1ms"),
        (lambda: set_queue(fair_weights={"a": 0}), "fair_weights must be at least 1"),
        (lambda: SetLimit("k", KeyLimit(rate=Rate(0))), "rate: count must be at least 1"),
        (lambda: SetSchedule("s", Schedule("q", b"", every_ms=1)),
         "every is too short: at least 1s"),
    ],
)  # fmt: skip
def test_a_value_out_of_range_is_named_by_its_keyword(make: Callable[[], Call], words: str) -> None:
    with pytest.raises(InvalidRequest) as caught:
        request_frame(1, 1_000, make())
    assert caught.value.message == words


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (Enqueue("q", [NewTask(ID, bytes(limits.PAYLOAD_BYTES_MAX + 1))]), "a payload is over"),
        (Ack([AckItem(1, bytes(limits.RESULT_BYTES_MAX + 1))]), "a result is over"),
    ],
)
def test_oversized_value_keeps_its_error_type(call: Call, words: str) -> None:
    with pytest.raises(PayloadTooLarge, match=words) as caught:
        request_frame(1, 1_000, call)
    assert "$" not in caught.value.message and "bytes_max" in caught.value.facts


@pytest.mark.parametrize(
    ("milliseconds", "words"),
    [(1, "1ms"), (1_500, "1500ms"), (90_000, "90s"), (5_400_000, "90m"), (172_800_000, "2d")],
)
def test_a_duration_is_shown_as_it_could_be_written(milliseconds: int, words: str) -> None:
    assert in_words(milliseconds) == words
