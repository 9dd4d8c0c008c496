"""Unambiguous spellings are accepted, and others are rejected with the correct form."""

import re
from uuid import UUID

import pytest

from raftq import App, Conflict, UnknownTask
from raftq.app.tasks.options import CALL_OPTIONS, TASK_OPTIONS
from raftq.client import Backoff, BackoffKind, InvalidRequest, KeyTaken, Rate
from raftq.client.arguments.filters import task_states
from raftq.client.arguments.ids import task_uuid
from raftq.client.arguments.rates import backoff_of, rate_of
from raftq.client.arguments.sizes import size_bytes, size_in_words
from raftq.client.arguments.task_options import TASK_KEYWORDS
from raftq.client.methods.settings import QueueKeywords
from raftq.client.transport.endpoints import parse_addresses
from raftq.common.addresses import parse_address

ID = UUID(int=0xABC)
app = App()


@app.task
def send(n: int = 0) -> None: ...


@pytest.fixture
def client():
    with app.testing() as testing, testing.client() as made:
        yield made


@pytest.mark.parametrize(
    ("read", "written", "meant"),
    [
        (size_bytes, "8GiB", 8 * 2**30),
        (size_bytes, " 1.1 mb ", 1_100_000),
        (size_bytes, "512Mi", 2**29),
        (size_bytes, 7, 7),
        (size_in_words, 8 * 2**30, "8GiB"),
        (size_in_words, 1_500, "1500B"),
        (rate_of, "10/min", Rate(10, 60_000)),
        (rate_of, "10 per Second", Rate(10, 1_000)),
        (rate_of, "100 / 1h 30m burst 20", Rate(100, 5_400_000, 20)),
        (rate_of, "0.5/s", Rate(1, 2_000)),
        (
            backoff_of,
            "1m 1s Fixed max 2 min jitter 0%",
            Backoff(61_000, BackoffKind.FIXED, 120_000, 0),
        ),
        (task_states, ["DEAD, Running", "canceled dead"], ["dead", "leased", "cancelled"]),
        (task_uuid, f' "{str(ID).upper()}"\r\n', ID),
        (parse_addresses, ' "RAFTQ://a:1/, b:2/" ', [("a", 1), ("b", 2)]),
        (parse_address, "'a:1/'", ("a", 1)),
    ],
)
def test_unambiguous_spelling_is_accepted(read, written, meant):
    assert read(written) == meant


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda c: size_bytes("8g"), "'8GiB' or '8GB'"),
        (lambda c: size_bytes(-1), "invalid size"),
        (lambda c: parse_addresses("http://a:7611/"), "native port, not its HTTP port"),
        (lambda c: c.cancel_where(states="failed"), "without attempts left is 'dead'"),
        (lambda c: c.cancel_where(states="Pending"), "as 'ready' for a worker"),
        (lambda c: c.cancel_where(queue="q", states=""), "'' is not a state"),
        (lambda c: c.cancel_where(queue=None), "specify which tasks"),
        (lambda c: c.enqueue("my queue", b""), "queue is 'my queue'; a name has 1 to 128 letters"),
        (lambda c: c.enqueue("q", "text"), "payload must be bytes, not str"),
        (lambda c: c.enqueue("q", b"", id=""), "id: invalid task id ''"),
        (lambda c: c.enqueue("q", b"", at=1, not_before=2), "at is an alias of not_before"),
        (
            lambda c: c.prepare("q", b"", confirm_within=None),
            "confirm_within: invalid duration None",
        ),
        (lambda c: c.set_queue("q", rate=10), "rate: invalid rate 10"),
        (lambda c: c.set_schedule("s", "q", b"", every=1, missed="x"), "one of skip, one, all"),
        (
            lambda c: send.options(max_retries=3),
            "'max_attempts', which also counts the first attempt",
        ),
        (lambda c: app.task(retry_backoff=True), "here it is 'backoff'"),
        (lambda c: app.task(bind=True), "`raftq.current()`"),
    ],
)
def test_invalid_spelling_is_rejected_with_the_correct_form(client, call, words):
    with pytest.raises(InvalidRequest, match=re.escape(words)):
        call(client)


def test_methods_of_other_frameworks_suggest_ours():
    with pytest.raises(AttributeError, match=r"use `send.enqueue\(…\)`"):
        send.delay(1)
    assert not hasattr(send.options(), "anything_else")


def test_options_accept_ids_jobs_and_none(client):
    first = send.options(id=f" {ID} ", delay=None, at="2030-01-01T00:00Z").enqueue()
    assert first.id == ID and client.task(str(ID)).not_before_at_ms == 1_893_456_000_000
    plain = client.enqueue("q", b"", depends_on=first, delay=None, priority=None)
    for second in (plain, send.options(depends_on=first).enqueue()):
        assert client.task(second).options.depends_on == [ID.bytes]


@pytest.mark.parametrize("names", [("timezone", "missed"), ("tz", "catch_up")])
def test_schedule_options_accept_both_names(client, names):
    options = dict(zip(names, ("Asia/Tokyo", "ALL"), strict=True))
    client.set_schedule("s", "q", b"", cron="0 9 * * *", **options)
    other = App()
    other.schedule("0 9 * * *", **options)(send)
    for made in (client.schedule("s").schedule, other.schedules["send"].definition()):
        assert (made.timezone, made.missed) == ("Asia/Tokyo", "all")


@pytest.mark.parametrize("value", [None, 10, -1.5, "a b", b"x", [3], {"a b": "c"}, object()])
def test_no_option_value_causes_an_internal_error(client, value):
    calls = [
        (TASK_KEYWORDS, lambda **given: client.enqueue("q", b"", **given)),
        (QueueKeywords.__annotations__, lambda **given: client.set_queue("r", **given)),
        (CALL_OPTIONS, lambda **given: send.options(**given).enqueue()),
        (TASK_OPTIONS, lambda **given: App().task(**given)(send.function)),
    ]
    for keywords, call in calls:
        for keyword in keywords:
            try:
                call(**{keyword: value})
            except InvalidRequest as error:
                assert not re.search(r"\$|\^|regex", error.message)
            except KeyTaken, Conflict, UnknownTask:
                pass
