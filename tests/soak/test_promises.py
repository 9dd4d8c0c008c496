"""Each check of the soak test accepts a correct ledger, and finds a planted violation."""

from collections import defaultdict
from types import SimpleNamespace

import pytest
from tests.soak import ledger
from tests.soak.promises import PROMISES, violations
from tests.soak.shop import ANSWER_WORDS, THROTTLED_TENANT


def note(kind, at=0.0, **fields):
    return kind, SimpleNamespace(at=at, **fields)


def event(task, state, wall=100.0, name="price"):
    return note("event", task=task, state=state, wall=wall, name=name)


def attempt(task, token, start, end, name="price", wall=100.0):
    return [
        note("started", start, task=task, token=token, name=name, wall=wall),
        note("ended", end, task=task, token=token),
    ]


def finished(task, token, start, end, name="price", **details):
    return [
        note("accepted", task=task, **details),
        *attempt(task, token, start, end, name),
        event(task, "done"),
        note("result", task=task, token=token),
    ]


def geocoding_leases(*times):
    return [
        each
        for number, at in enumerate(times)
        for each in (event(f"g{number}", "leased", at, "geocode"), event(f"g{number}", "done"))
    ]


def pushed(task, token, tenant, start, leased_at):
    leased = event(task, "leased", leased_at)
    return [leased, *finished(task, token, start, start + 1, tenant=tenant)]


def feed(task, *, skipped=None, is_marked=True):
    """Return what a reader gets from an answer whose first attempt failed after one word."""
    words = [("word", f"b-{index}", "write") for index in range(ANSWER_WORDS)]
    marker = [("", None, "write")] * is_marked
    emitted = [("question", 7, None), ("word", "a-0", "write"), *marker, *words]
    items = [
        {"position": at, "kind": "item" if name else "retry", "name": name, "value": value}
        | {"step": step, "discard_after": None if name else 0}
        for at, (name, value, step) in enumerate(
            [*emitted, ("draft", "b", None), ("question", -7, None)], 1
        )
        if at != skipped
    ]
    return note("feed", task=task, question=7, items=items)


CORRECT = [
    *finished("first", 2, 1, 2, "geocode", order_key=7, runs_once=True, earliest=100.0),
    *finished("second", 4, 3, 4, "geocode", order_key=7, parents=["first"]),
    *finished("beside", 5, 3, 4, "geocode"),
    *attempt("second", 3, 2.5, 9, "geocode"),  # Its worker was frozen, and lost the lease.
    note("never_runs", task="withdrawn"),
    event("withdrawn", "cancelled"),
    *geocoding_leases(50, 50, 50, 50, 50.2),
    *pushed("usual1", 20, "usual", 1, 50),
    *pushed("usual2", 21, "usual", 1, 50),
    *pushed("usual3", 22, "usual", 3, 50),
    *pushed("throttled1", 23, THROTTLED_TENANT, 1, 50),
    *pushed("throttled2", 24, THROTTLED_TENANT, 3, 50),
    *(note("step", task="first", step="charge", value="a") for _ in range(2)),
    *(note("tick", task=f"tick{due}", due=due) for due in (10, 12, 12, 14)),
    feed("answer"),
    note("feed", task="answer", items=[{"position": ANSWER_WORDS + 5, "kind": "gap"}]),
    *finished("chat", 10, 5, 6, sent=[0, 1, 1, 2, 2]),
    note("received", task="chat", messages=[0, 1, 1, 2]),
    *finished("order", 11, 5, 6, compensates=True),
    note("step", task="order", step="release", value="a"),
    *(note(kind, number=1, entry="a") for kind in ("transfer", "transfer", "entry")),
    note("transfer", number=2, entry=None),
]
PLANTED = {
    "no-task-is-lost": [note("accepted", task="lost")],
    "done-stays-done": [event("first", "ready"), event("first", "done")],
    "one-result": attempt("beside", 6, 5, 6),
    "fencing-tokens": attempt("other", 3, 5, 6),
    "live-worker-keeps-its-lease": attempt("first", 1, 0, 0.5),
    "cancellation-and-expiry": attempt("withdrawn", 6, 5, 6),
    "never-early": finished("early", 6, 5, 6, earliest=101.0),
    "order-key": finished("third", 6, 3.5, 6, order_key=7),
    "parents-first": finished("child", 6, 3.5, 6, parents=["second"]),
    "concurrency-limit": finished("crowd", 6, 3.5, 6, "geocode"),
    "rate-limit": [event("hasty", "leased", 50.25, "geocode"), event("hasty", "done")],
    "steps-are-recorded-once": [note("step", task="first", step="charge", value="b")],
    "feeds-miss-nothing": [feed("other", skipped=2)],
    "retries-are-marked": [feed("other", is_marked=False)],
    "rounds-keep-signals": [note("received", task="chat", messages=[0, 2])],
    "graceful-cancellation": finished("kept", 12, 5, 6, compensates=True),
    "transactions-commit-once": [note("entry", number=1, entry="b")],
    "one-task-per-tick": [note("tick", task="twin", due=14)],
}


def violated(entries):
    notes = defaultdict(list)
    for kind, fields in entries:
        notes[kind].append(fields)
    return {promise for promise, _ in violations(notes)}


def test_a_correct_run_violates_nothing():
    assert violated(CORRECT) == set()


@pytest.mark.parametrize("promise", PROMISES)
def test_a_planted_violation_is_found(promise):
    assert violated(CORRECT + PLANTED[promise]) == {promise}


@pytest.mark.parametrize(
    ("promise", "planted"),
    [
        ("no-task-is-lost", event("stuck", "leased")),
        ("one-task-per-tick", note("tick", task="late", due=18)),
        ("feeds-miss-nothing", feed("answer", is_marked=False)),
        ("rounds-keep-signals", note("received", task="chat", messages=[0, 0, 1, 2])),
        ("transactions-commit-once", note("entry", number=2, entry="late")),
        ("transactions-commit-once", note("transfer", number=3, entry="lost")),
        ("one-result", note("result", task="second", token=3)),
    ],
)
def test_the_other_side_of_a_promise_is_checked_too(promise, planted):
    assert promise in violated([*CORRECT, planted])


@pytest.mark.parametrize("tenant", ["usual", THROTTLED_TENANT])
def test_the_limits_of_a_tenant_are_checked(tenant):
    assert violated(CORRECT + pushed("crowd", 25, tenant, 1, 60)) == {"concurrency-limit"}
    assert violated(CORRECT + pushed("hasty", 25, tenant, 5, 50)) == {"rate-limit"}


def test_a_failed_expectation_of_a_story_is_a_violation(tmp_path, monkeypatch):
    with (path := tmp_path / "ledger.jsonl").open("ab") as file:
        monkeypatch.setattr(ledger, "_descriptor", file.fileno)
        ledger.expect("right-result", 3, 3)
        ledger.expect("right-result", 3, 4)
    assert violations(ledger.read(path)) == [("right-result", "expected 4, but got 3")]
