"""The outcome of every cell: that of the first rule that matches it, or else `applied`.

A rule has a regular expression over the names of rows, and the names or families of routes.
`make reference` puts the exceptions and the warnings into the manual, and
`python -m tests.support.routes.expected` counts the cells.
"""

import re
from collections import Counter
from itertools import product
from typing import NamedTuple

from tests.support.routes import routes as by
from tests.support.routes.routes import ROUTES
from tests.support.routes.rows import ROWS
from tests.support.routes.trial import Outcome


class Rule(NamedTuple):
    outcome: Outcome
    rows: str
    routes: tuple[str, ...]
    subject: str = ""
    """The options, as the manual names them."""
    reason: str = ""


def unavailable(rows, *routes):
    return Rule(Outcome.UNAVAILABLE, rows, routes)


def rejected(rows, *routes):
    return Rule(Outcome.REJECTED, rows, routes)


def warned(subject, rows, *routes, why):
    return Rule(Outcome.WARNED, rows, routes, subject, why)


def exception(subject, rows, *routes, why):
    return Rule(Outcome.IGNORED, rows, routes, subject, why)


HTTP_PUBLISH, HTTP_RETRY = "POST /v1/topics/{topic}/publish", "POST /v1/tasks/{id}/retry"
HTTP = ("POST /v1/queues/{queue}/tasks", "POST /v1/tasks", by.SCHEDULE_BY_NAME, HTTP_PUBLISH)
WITH_APP = (by.WITH_APP, by.SCHEDULE_WITH_APP)
BY_NAME = (by.BY_NAME, by.SCHEDULE_BY_NAME)
WITHOUT_APP = (*BY_NAME, by.PUBLISH_BY_NAME)
SCHEDULES = (by.SCHEDULE, by.SCHEDULE_WITH_APP, by.SCHEDULE_BY_NAME)
TOPICS = (by.PUBLISH, by.PUBLISH_BY_NAME)
TAKE_RESULTS = (
    "App.chain, tail",
    "Group.join",
    "Group.join, in stages",
    "Signature.on_success",
    by.ON_FAILURE,
)
ONE_REQUEST = ("App.enqueue_many", "App.group", by.CHILD, "POST /v1/tasks")
COMPUTED_KEY = "_key (template|function)$"

RULES = [
    # The route has no syntax for the option.
    unavailable("^call|two queues", "App.schedule"),
    unavailable("^call (?!queue|priority|delay|id|at|timeout$)", "raftq call", *WITH_APP),
    unavailable("^call (?!delay|id|timeout$)", "raftq topic publish"),
    unavailable("^call queue", HTTP_PUBLISH),
    unavailable("two queues", "raftq call, --app --jsonl", by.PUBLISH_BY_NAME),
    unavailable("^call .*(function|(timeout|fair_key|limit_key) reset)", *WITHOUT_APP),
    unavailable("^call (timeout|spread|debounce)$", *HTTP),
    # These are rejected before any exception applies.
    rejected("debounce", by.SCHEDULE, by.SCHEDULE_WITH_APP, *TOPICS),
    rejected("^call debounce", by.SCHEDULE_BY_NAME),
    # Exceptions.
    exception(
        "The declared priority, delay, expiry, keys, debouncing, `max_crashes`, `result_ttl`, "
        "`on_parent_failure` and two-phase options",
        r"^task (priority|delay|expires|[a-z]+_key(?!.*two orders)|unique_for|on_conflict|debounce"
        "|max_crashes|result_ttl|on_parent_failure|confirm_within|check_queue)",
        *BY_NAME,
        why="The node does not know the declaration. Send them with the call, like the queue.",
    ),
    exception(
        "The higher `max_attempts`",
        "^task max_attempts above|^call max_attempts above the task's",
        *BY_NAME,
        why="The node enforces the limit of the call or the queue, and the worker enforces the "
        "declared one, so the lower one applies.",
    ),
    exception(
        "A key template of the call",
        "^call .* template",
        *WITHOUT_APP,
        why="Only an App fills in templates. Send the finished key.",
    ),
    exception(
        "`Secret`, until a worker has run the call",
        "Secret",
        *WITHOUT_APP,
        why="The node does not know the annotation. Over HTTP, list the argument in `secret`.",
    ),
    exception(
        "Enqueue hooks and codecs",
        "^app (hooks|codecs)",
        *WITHOUT_APP,
        why="They run in the producer's App, and there is none. The arguments are not encrypted.",
    ),
    exception(
        "`serializer`",
        "serializer",
        *WITHOUT_APP,
        by.PUBLISH,
        why="The arguments are stored as JSON-like values, which every App can read.",
    ),
    exception(
        "`App(spread=…)`",
        "^app spread",
        *WITHOUT_APP,
        by.PUBLISH,
        by.SCHEDULE,
        by.SCHEDULE_WITH_APP,
        "raftq call, --app --jsonl",
        why="A task's id selects its Raft group, and the App does not generate these ids. The "
        "tasks run in the home group.",
    ),
    exception(
        "`timeout` of the call",
        "^call timeout$",
        "Client.enqueue",
        "raftq call",
        "raftq topic publish",
        *WITH_APP,
        why="It is the time limit of the request. The declared one limits the attempts.",
    ),
    exception(
        "`id`",
        "^call id",
        *TOPICS,
        "raftq call, --app --jsonl",
        why="Each listener or line gets an id that is derived from it, so a retry is idempotent.",
    ),
    exception(
        "None in place of a declared key",
        "^call (fair|limit)_key reset",
        by.PUBLISH,
        why="For a publisher, None means that the option is omitted, so the listener's applies.",
    ),
    exception(
        "The declared `delay`",
        "^task delay",
        by.SCHEDULE,
        by.SCHEDULE_WITH_APP,
        why="The tick is the start time. Use `jitter` to spread the starts.",
    ),
    exception(
        "Enqueue hooks",
        "^app hooks",
        by.SCHEDULE,
        why="The cluster enqueues the ticks, outside any request of the App. Save the schedule "
        "with `headers` instead.",
    ),
    exception(
        "`Offload`",
        "Offload",
        by.SCHEDULE,
        why="A schedule would outlive the expiry of its object. Its arguments are stored in the "
        "cluster, and rejected above 64 KiB.",
    ),
    exception(
        "`serializer` of a task",
        "^task serializer",
        "Group.join, in stages",
        why="The internal tasks that collect the results use the App's serializer, and cannot "
        "read another format. Set it on the App.",
    ),
    exception(
        "`on_parent_failure`",
        "on_parent_failure$",
        by.ON_FAILURE,
        why="The callback exists to run after its parent has failed.",
    ),
    exception(
        "The order of `order_key`",
        "two queues",
        by.ON_FAILURE,
        "Group.join, in stages",
        why="A task takes its place in the order when its parents have finished.",
    ),
    exception(
        "Keys of the new arguments",
        COMPUTED_KEY,
        by.ROUND,
        why="All rounds are one task, which keeps its keys and its place in their order.",
    ),
    exception(
        "Keys of the new arguments",
        COMPUTED_KEY,
        HTTP_RETRY,
        why="The task keeps its keys, because only a producer can compute them, and the HTTP API "
        "has no warnings.",
    ),
    # Rejections.
    rejected(
        "debounce",
        "Draft.signal",
        by.TWO_PHASE,
        "App.chain, head",
        by.LATER,
        by.ON_FAILURE,
        "Context.spawn",
    ),
    rejected("^app spread", by.TWO_PHASE),
    rejected("of the first argument", *TAKE_RESULTS),
    rejected("existing|two orders", "Context.spawn"),
    rejected("on_conflict replace", *ONE_REQUEST),
    rejected("serializer|codecs", by.EDITED),
    rejected("^call (spread|debounce)$", "Client.enqueue"),
    rejected(
        "confirm_within|check_queue|^call (delay|id|not_before|at|expires_at|depends_on)",
        *SCHEDULES,
    ),
    rejected(f"^task (unique_|on_conflict|confirm_within|check_queue|.*{COMPUTED_KEY})", *TOPICS),
    rejected("^call (queue|headers|spread)|two queues", by.PUBLISH),
    # This rejection is the option's purpose. A schedule skips the tick instead.
    rejected("on_conflict reject", *sorted({x.family for x in ROUTES.values()} - {*SCHEDULES})),
    # Warnings.
    warned(
        "Keys of the new arguments",
        "_key(?! reset)|unique_for|on_conflict (existing|replace)|debounce|rollback",
        "Client.retry, edited",
        "raftq task retry",
        why="The task keeps its keys, because only a producer can compute them.",
    ),
    warned("Codecs", "codecs", *WITH_APP, why="The command stores the arguments as they are."),
    warned(
        "A key template",
        "^call .* template",
        "Topic.publish, positional",
        why="A topic has no signature, so only keyword arguments fill in a template.",
    ),
    warned("`timeout` of the call", "^call timeout", by.PUBLISH, why="It limits the request."),
]


def rule_of(row, route):
    for rule in RULES:
        if {route.name, route.family} & {*rule.routes} and re.search(rule.rows, row.name):
            return rule
    return None


def expected(row, route):
    rule = rule_of(row, route)
    return rule.outcome if rule else Outcome.APPLIED


def cells():
    return product(ROWS.values(), ROUTES.values())


def markdown(outcome):
    """Return the manual's table of the rules with this outcome."""
    text = "| option | route | reason |\n|---|---|---|\n"
    for rule in RULES:
        if rule.outcome is outcome:
            routes = ", ".join(map(_in_manual, rule.routes))
            text += f"| {rule.subject} | {routes} | {rule.reason} |\n"
    return text


def _in_manual(name):
    if name not in ROUTES:
        return name
    entry_point, _, variant = name.replace(", --", " --").partition(", ")
    return f"`{entry_point}` ({variant})" if variant else f"`{entry_point}`"


if __name__ == "__main__":
    print(f"{len(ROWS)} rows by {len(ROUTES)} routes")
    for outcome, number in Counter(expected(*cell) for cell in cells()).most_common():
        print(f"{number:5} {outcome}")
