"""The rows of the table. A name is `PLACE OPTION`, and then the variant, if there are several.

The place is `task` for `@app.task(…)`, `call` for the options of one call, or `app` for `App(…)`.
"""

from datetime import timedelta
from functools import partial, wraps

import msgspec
from tests.support.routes.trial import (
    BETWEEN_REQUESTS,
    HELPERS,
    PAUSE,
    QUEUE,
    ROLLED_BACK,
    SOON,
    Call,
    Row,
)

from raftq import Hook, Secret
from raftq.codecs import Encrypt, Offload
from raftq.protocol.limits import HOUR_MS
from raftq.protocol.placement import spread_group
from raftq.protocol.wire.envelope import call_of

KEY_FORMS = {
    "literal": "order-7",
    "template": "order-{order}",
    # With this default, shifted arguments give a wrong key instead of an error.
    "function": lambda previous, order, note="": f"order-{order}",
}
SAME_ORDER = [[Call(7, "first"), Call(7, "second")]]
TWO_ORDERS = [[Call(7, "first"), Call(8, "second")]]
ROWS: dict[str, Row] = {}


def row(name, holds, **fields):
    assert name not in ROWS
    ROWS[name] = Row(name, holds, **fields)


def both(name, options, holds, **fields):
    row(f"task {name}", holds, declared=options, **fields)
    row(f"call {name}", holds, given=options, **fields)


def stored(field, expected):
    return lambda trial: getattr(trial.first.status.options, field, None) == expected


def has_key(option, expected):
    """A topic adds a suffix to a key, and a debounce key is shown as an order key with a prefix."""

    def holds(trial):
        key = getattr(trial.first.status.options, option.replace("debounce", "order"), None)
        return (key and key.partition("@")[0].removeprefix("debounce:")) == expected

    return holds


def counts_against(*keys):
    return lambda trial: trial.first.limits == list(keys)


def ran(*notes):
    return lambda trial: trial.notes == list(notes)


def tried(times):
    return lambda trial: len(trial.attempts) == times


def waited(duration):
    return lambda trial: trial.first.waited == duration


def paused(duration):
    return lambda trial: trial.attempts[1].waited - trial.first.waited == duration


def expires_in_an_hour(trial):
    task = trial.first.status
    return task.options and (
        task.options.expires_after_ms == HOUR_MS
        or 0 < task.options.expires_at_ms - task.enqueued_at_ms < 2 * HOUR_MS
    )


def expires_soon(trial):
    return stored("expires_at_ms", round(trial.filled(SOON).timestamp() * 1_000))(trial)


def has_waited(trial):
    """Some of the pause may have passed on the node."""
    return trial.first.waited > PAUSE / 2


def is_spread(trial):
    return spread_group(trial.first.status.id) is not None


def is_hidden(trial):
    return trial.notes == ["first"] and b"first" not in trial.first.payload


def has_tenant(trial):
    return trial.first.headers.get("tenant") == "acme"


class AddTenant(Hook):
    def enqueuing(self, outgoing):
        outgoing.headers["tenant"] = "acme"


class ReversedJson:
    name = "reversed"

    def encode(self, value):
        return msgspec.json.encode(value)[::-1]

    def decoder(self, annotation):
        return lambda data: msgspec.json.decode(bytes(data)[::-1], type=annotation)


def with_secret_note(function):
    function.__annotations__["note"] = Secret[str]
    return function


def with_injected_session(function):
    def target(session, previous: object, order: int, note: str):
        return function(previous, order, note)

    return wraps(target)(lambda *args, **kwargs: target("session", *args, **kwargs))


def with_consumed_argument(function):
    def target(order: int, note: str):
        return function(None, order, note)

    return wraps(target)(lambda previous, *args, **kwargs: target(*args, **kwargs))


# ---------------------------------------------------------------- one call

BACKOFF = "5m fixed jitter 0"
both("queue", {"queue": "other"}, lambda trial: trial.first.status.queue == "other")
both("priority", {"priority": 1}, lambda trial: trial.first.status.priority == 1)
both("delay", {"delay": "5m"}, waited(PAUSE))
both("timeout", {"timeout": "1h"}, lambda trial: trial.first.timeout_hours == 1)
both("max_attempts below the queue's", {"max_attempts": 2}, tried(2), fails=True)
both("max_attempts above the queue's", {"max_attempts": 6}, tried(6), fails=True)
both("max_crashes", {"max_crashes": 9}, stored("crashes_max", 9))
both("backoff", {"backoff": BACKOFF, "max_attempts": 2}, paused(PAUSE), fails=True)
both("expires", {"expires": "1h"}, expires_in_an_hour)
both("result_ttl", {"result_ttl": "1h"}, stored("result_ttl_ms", HOUR_MS))
both("on_parent_failure", {"on_parent_failure": "wait"}, stored("on_parent_failure", "wait"))
both("unique_for", {"unique_key": "held-$", "unique_for": "1h"}, stored("unique_ms", HOUR_MS))
both("confirm_within", {"confirm_within": "1h"}, lambda trial: trial.confirmed)
both("spread", {"spread": False}, lambda trial: not is_spread(trial), app={"spread": [QUEUE]})
both("debounce", {"debounce": "5m"}, waited(PAUSE))
both(
    "debounce_max",
    {"debounce": "5m", "debounce_key": "shared", "debounce_max": "5m"},
    lambda trial: has_waited(trial) and trial.first.waited < PAUSE + BETWEEN_REQUESTS,
    requests=[[Call()], [Call()]],
)

for key in ("unique_key", "order_key", "limit_key", "fair_key", "debounce_key"):
    needed = {"debounce": "5m"} if key == "debounce_key" else {}
    for form, rule in KEY_FORMS.items():
        both(f"{key} {form}", {key: rule, **needed}, has_key(key, "order-7"))
for form, rule in {
    "template": "{previous}",
    "function": lambda previous, *_, **__: f"{previous}",
}.items():
    both(
        f"unique_key {form} of the first argument",
        {"unique_key": rule},
        has_key("unique_key", "input"),
    )

for option, value, holds in [
    ("id", "id-$", lambda trial: trial.first.status.uuid == trial.app.job(trial.filled("id-$")).id),
    ("headers", {"tenant": "acme"}, has_tenant),
    ("not_before", SOON, has_waited),
    ("at", SOON, has_waited),
    ("expires_at", SOON, expires_soon),
    ("depends_on", "parent-$", has_waited),
]:
    row(f"call {option}", holds, given={option: value})

for option, value, holds, fields in [
    ("name", "renamed", lambda trial: trial.first.status.name == "renamed", {}),
    ("on", "orders.*", ran("first"), {}),
    ("concurrency", 1, counts_against("target"), {}),
    ("rate", "100/s burst 10", counts_against("target"), {}),
    ("retry_for", ValueError, tried(1), {"fails": True}),
    ("fail_on", KeyError, tried(1), {"fails": True}),
    ("serializer", ReversedJson(), is_hidden, {}),
    ("injected", ["session"], ran("first"), {"decorator": with_injected_session}),
    ("consumed", ["previous"], ran("first"), {"decorator": with_consumed_argument}),
]:
    row(f"task {option}", holds, declared={option: value}, **fields)
for option, value in {"concurrency_per_key": 1, "rate_per_key": "100/s burst 10"}.items():
    row(f"task {option}", counts_against("target"), declared={option: value, "fair_key": "acme"})
row(
    "task check_queue",
    stored("check_queue", "checks"),
    declared={"check_queue": "checks", "confirm_within": "1h"},
)
row(
    "task Secret",
    lambda trial: call_of(trial.first.payload).extras.secret in ([1], [2], ["note"]),
    decorator=with_secret_note,
)

row("app hooks", has_tenant, app={"hooks": [AddTenant()]})
row("app codecs Encrypt", is_hidden, app={"codecs": [Encrypt([Encrypt.new_key()])]})
row(
    "app codecs Offload",
    lambda trial: len(trial.first.payload) < len(trial.first.note),
    app={"codecs": [Offload("offloaded", above="1KiB")]},
    requests=[[Call(note="x" * 2_000)]],
)
row("app serializer", is_hidden, app={"serializer": ReversedJson()})
row("app spread", is_spread, app={"spread": [QUEUE, HELPERS]})
row(
    "app backoff", paused(PAUSE), app={"backoff": BACKOFF}, declared={"max_attempts": 2}, fails=True
)

# ---------------------------------------------------------------- a call overrides its task

for option, declared, default, holds in [
    ("queue", "other", "default", lambda trial: trial.first.status.queue == "default"),
    ("priority", 1, 5, lambda trial: trial.first.status.priority == 5),
    ("delay", "5m", 0, waited(timedelta(0))),
    ("timeout", "1h", None, lambda trial: trial.first.timeout_hours is None),
    ("fair_key", "acme", None, has_key("fair_key", None)),
    (
        "on_parent_failure",
        "wait",
        "cancel",
        lambda trial: not stored("on_parent_failure", "wait")(trial),
    ),
    ("on_conflict", "replace", "reject", lambda trial: not stored("on_conflict", "replace")(trial)),
]:
    row(f"call {option} reset", holds, declared={option: declared}, given={option: default})
row("call limit_key reset", counts_against(), declared={"rate": "9/s"}, given={"limit_key": None})
overriding = partial(row, declared={"max_attempts": 2, "backoff": "1s"}, fails=True)
overriding("call max_attempts above the task's", tried(3), given={"max_attempts": 3})
overriding("call backoff above the task's", paused(PAUSE), given={"backoff": BACKOFF})

# ---------------------------------------------------------------- several calls

for choice, survivor in {"existing": "first", "replace": "second", "reject": "first"}.items():
    options = {"unique_key": "shared", "on_conflict": choice}
    both(f"on_conflict {choice}", options, ran(survivor), requests=SAME_ORDER)
for form in ("template", "function"):
    options = {"unique_key": KEY_FORMS[form], "on_conflict": "existing"}
    both(f"unique_key {form} of two orders", options, ran("first", "second"), requests=TWO_ORDERS)
both(
    "debounce twice",
    {"debounce": "5m", "debounce_key": "shared"},
    ran("second"),
    requests=SAME_ORDER,
)
both(
    "order_key on two queues",
    {"order_key": "shared"},
    ran("a", "b", "c"),
    requests=[[Call(7, "a"), Call(7, "b", {"queue": "other"}), Call(7, "c")]],
)
for choice, notes in {
    "existing": (ROLLED_BACK, "first"),
    "replace": ("first", ROLLED_BACK),
}.items():
    row(
        f"call confirm_within with a rollback and {choice}",
        ran("first"),
        given={"confirm_within": "1h", "unique_key": "shared", "on_conflict": choice},
        requests=[[Call(7, note)] for note in notes],
    )
