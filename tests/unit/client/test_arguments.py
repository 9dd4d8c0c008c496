"""Arguments are converted to their wire form, or rejected with the name of the option."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone
from typing import Any
from uuid import UUID

import pytest

from raftq.client import backoff
from raftq.client.arguments.filters import FilterKeywords, task_filter
from raftq.client.arguments.rates import backoff_of, rate_of
from raftq.client.arguments.task_options import TaskKeywords, make_task
from raftq.client.arguments.times import timestamp_ms
from raftq.client.methods.settings import QueueKeywords, queue_changes
from raftq.protocol.commands import swept_states
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import BackoffKind, OnConflict, OnParentFailure, SweepAction, TaskState
from raftq.protocol.options import Backoff, NewTask, QueueChanges, Rate, TaskFilter, TaskOptions

ID = bytes(16)
PARENT = UUID(int=7)
NOON = datetime(2026, 12, 24, 12, tzinfo=UTC)
NOON_MS = 1_798_113_600_000


def test_plain_task_has_no_options() -> None:
    plain: TaskKeywords = {"priority": 1, "delay": "2s", "not_before": NOON, "attempts_max": 3}
    assert make_task(ID, b"x", {}) == NewTask(ID, b"x")
    assert make_task(ID, b"x", plain) == NewTask(ID, b"x", 1, 2_000, 3, NOON_MS)
    assert make_task(ID, b"x", {"id": PARENT}) == NewTask(PARENT.bytes, b"x")
    assert make_task(ID, b"x", {"id": None}) == NewTask(ID, b"x")


def test_every_option_of_a_task_has_a_keyword() -> None:
    given: TaskKeywords = {
        "crashes_max": 2,
        "backoff": "5s",
        "expires": "1m",
        "expires_at": NOON,
        "unique_key": "u",
        "on_conflict": "existing",
        "unique_for": timedelta(hours=1),
        "order_key": "o",
        "limit_key": "l",
        "fair_key": "f",
        "depends_on": [PARENT, ID],
        "on_parent_failure": "run",
        "result_ttl": "2d",
        "confirm_within": 60,
        "check_queue": "checks",
        "name": "n",
    }
    options = make_task(ID, b"x", given).options
    assert options == TaskOptions(
        expires_at_ms=NOON_MS,
        expires_after_ms=60_000,
        backoff=Backoff(5_000),
        crashes_max=2,
        unique_key="u",
        on_conflict=OnConflict.EXISTING,
        unique_ms=3_600_000,
        order_key="o",
        limit_key="l",
        fair_key="f",
        depends_on=[PARENT.bytes, ID],
        on_parent_failure=OnParentFailure.RUN,
        result_ttl_ms=172_800_000,
        confirm_within_ms=60_000,
        check_queue="checks",
        name="n",
    )
    fields = set(TaskOptions.__struct_fields__)
    fields -= {"debounce_key", "debounce_max_ms"}  # They exclude others; see test_debounce.py.
    assert len(given) == len(fields), "each field of the options has a keyword"


@pytest.mark.parametrize(
    ("keyword", "value", "message"),
    [
        ("unique_kee", "x", "did you mean 'unique_key'"),
        ("on_conflict", "ignore", "on_conflict: 'ignore' is not a choice"),
        ("expires_at", datetime(2026, 1, 1), "time zone"),
        ("expires_at", 1.5, "invalid timestamp"),
        ("not_before", 0, "invalid timestamp"),
        ("backoff", "soon", "invalid backoff"),
        ("depends_on", 7, "depends_on: invalid task id 7"),
        ("expires", 0, "expires is 0: it must be more than 0"),
        ("attempts_max", 0, "attempts_max is 0: it must be more than 0"),
        ("crashes_max", 0, "crashes_max is 0"),
        ("max_attempts", -1, "max_attempts is -1: it must be more than 0"),
        ("max_crashes", -1, "max_crashes is -1: it must be more than 0"),
        ("result_ttl", "0s", "result_ttl is '0s'"),
        ("unique_for", 0, "unique_for is 0"),
        ("confirm_within", 0, "confirm_within is 0"),
        ("delay", "soon", "^delay: invalid duration 'soon'"),
        ("expires", {}, "^expires: invalid duration {}"),
    ],
)
def test_invalid_option_is_rejected_by_name(keyword: str, value: object, message: str) -> None:
    given: Any = {keyword: value}
    with pytest.raises(InvalidRequest, match=message):
        make_task(ID, b"x", given)


def test_timestamp_is_the_same_in_every_time_zone() -> None:
    there = NOON.astimezone(timezone(timedelta(hours=9)))
    assert timestamp_ms(there) == timestamp_ms(NOON) == timestamp_ms(NOON_MS) == NOON_MS


@pytest.mark.parametrize(
    ("text", "rate"),
    [
        ("10/s", Rate(10, 1_000)),
        ("100/5m", Rate(100, 300_000)),
        (" 3 / 500ms burst 7", Rate(3, 500, 7)),
        (Rate(1, 2, 3), Rate(1, 2, 3)),
    ],
)
def test_rate_is_a_count_per_interval(text: Rate | str, rate: Rate) -> None:
    assert rate_of(text) == rate


@pytest.mark.parametrize("text", ["10", "/s", "10/", "x/s", "10/s burst", "10/fortnight", "-1/s"])
def test_invalid_rate_is_rejected(text: str) -> None:
    with pytest.raises(InvalidRequest, match="invalid rate"):
        rate_of(text)


def test_backoff_is_a_struct_or_its_initial_delay() -> None:
    assert backoff_of("5s") == Backoff(5_000)
    assert backoff_of("20m").max_ms == 1_200_000, "the longest pause is not below the first"
    own = backoff("1s", "linear", max="1h", jitter_percent=0)
    assert backoff_of(own) == own == Backoff(1_000, BackoffKind.LINEAR, 3_600_000, 0)
    wrong: Any = "random"
    with pytest.raises(InvalidRequest, match="one of fixed, linear, exponential"):
        backoff(1, wrong)


def test_every_criterion_of_a_filter_has_a_keyword() -> None:
    given: FilterKeywords = {
        "queue": "q",
        "states": ["dead", TaskState.READY],
        "unique_key": "u",
        "order_key": "o",
        "limit_key": "l",
        "fair_key": "f",
        "priority": 3,
        "enqueued_before": NOON,
        "enqueued_after": 5,
        "error_contains": "disk",
        "name": "n",
        "signal": "approved",
        "is_waiting": True,
        "since": 6,
        "until": NOON,
        "text": "order=7",
        "error_group": "KeyError",
    }
    newest = ("approved", True, 6, NOON_MS, "order=7", "KeyError")
    states = [TaskState.DEAD, TaskState.READY]
    assert task_filter(given) == TaskFilter(
        "q", states, "u", "o", "l", "f", 3, NOON_MS, 5, "disk", "n", *newest
    )
    assert len(given) == len(TaskFilter.__struct_fields__)
    assert task_filter({"states": "dead"}).states == [TaskState.DEAD]


@pytest.mark.parametrize(
    ("given", "message"),
    [({"que": "q"}, "did you mean 'queue'"), ({"states": "gone"}, "one of scheduled")],
)
def test_invalid_filter_is_rejected(given: Any, message: str) -> None:
    with pytest.raises(InvalidRequest, match=message):
        task_filter(given)


def test_bulk_action_applies_only_to_the_states_that_support_it() -> None:
    ready = TaskFilter(states=[TaskState.READY, TaskState.DONE])
    assert swept_states(SweepAction.CANCEL, ready) == [TaskState.READY]
    assert swept_states(SweepAction.REDRIVE, ready) == []
    assert swept_states(SweepAction.REDRIVE, TaskFilter()) == [TaskState.DEAD]
    assert TaskState.LEASED not in swept_states(SweepAction.MOVE, TaskFilter())


def test_every_setting_of_a_queue_has_a_keyword() -> None:
    given: QueueKeywords = {
        "paused": True,
        "concurrency": 3,
        "rate": "10/s",
        "attempts_max": 4,
        "crashes_max": 5,
        "backoff": "1s",
        "result_ttl": "1h",
        "ageing": "30s",
        "tasks_max": 6,
        "payload_bytes_max": None,
        "enqueue_rate": None,
        "fair_weights": {"a": 2},
        "expires_unused": "1m",
        "history": "2h",
    }
    assert queue_changes(given) == QueueChanges(
        paused=True,
        concurrency=3,
        rate=Rate(10, 1_000),
        attempts_max=4,
        crashes_max=5,
        backoff=Backoff(1_000),
        result_ttl_ms=3_600_000,
        ageing_ms=30_000,
        tasks_max=6,
        payload_bytes_max=None,
        enqueue_rate=None,
        fair_weights={"a": 2},
        expires_unused_ms=60_000,
        history_ms=7_200_000,
    )
    assert len(given) == len(QueueChanges.__struct_fields__)
    wrong: Any = {"concurency": 1}
    with pytest.raises(InvalidRequest, match="did you mean 'concurrency'"):
        queue_changes(wrong)


@pytest.mark.parametrize("read", [rate_of, backoff_of])
def test_error_for_an_invalid_rate_or_duration_quotes_the_value(
    read: Callable[[str], object],
) -> None:
    with pytest.raises(InvalidRequest, match="often"):
        read("often")
