"""One cell of the table: send a row's calls by a route, run them, and classify what happened.

The task records each of its attempts in testing mode, so every route is checked in the same way.
HTTP and the command line send to a real node, whose tasks are then copied into testing mode.
"""

import logging.handlers
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from enum import StrEnum
from itertools import count
from typing import Any, NamedTuple

from msgspec import structs

from raftq import (
    App,
    Client,
    DoNotRetry,
    InvalidTask,
    TaskState,
    UnknownTaskName,
    UnreadablePayload,
    current,
)
from raftq.client import NewTask, TaskOptions, TaskStatus
from raftq.local_cluster import NodeProcess
from raftq.protocol.errors import RequestError

QUEUE, HELPERS, TOPIC = "work", "helpers", "orders.paid"
ROLLED_BACK = "rolled-back"
"""The note of a two-phase call that its producer never confirms."""
PAUSE = timedelta(minutes=5)
"""It never passes on the real node, and is short because virtual time costs CPU."""
SOON = object()
"""In an option, the time of the trial plus `PAUSE`."""
BETWEEN_REQUESTS = timedelta(milliseconds=5)
_WAITING = (TaskState.BLOCKED, TaskState.SCHEDULED, TaskState.READY)
_UNRELATED_WARNINGS = ("run_failed", "signals_unread")
_ROUNDS_MAX = 20
_numbers = count()


class Outcome(StrEnum):
    APPLIED = "applied"
    REJECTED = "rejected"
    WARNED = "warned"
    UNAVAILABLE = "unavailable"
    """The route has no syntax for it, such as a function in JSON."""
    IGNORED = "ignored"
    """It silently had no effect, or the wrong one. Only a listed exception may do that."""


class Unavailable(Exception):
    pass


class Node(NamedTuple):
    process: NodeProcess
    client: Client
    addresses: str


class Call(NamedTuple):
    order: int = 7
    note: str = "first"
    options: Mapping[str, Any] = {}

    @property
    def args(self):
        """All arguments. In a workflow, the previous task returns the first one."""
        return "input", self.order, self.note


class Attempt(NamedTuple):
    order: int
    note: str
    status: TaskStatus
    payload: bytes
    headers: Mapping[str, str]
    waited: timedelta
    timeout_hours: int | None
    limits: Sequence[str]
    """The limit keys against which it counts."""


@dataclass(frozen=True)
class Row:
    """Options, the calls that have them, and the check that they were applied.

    A `$` in an option becomes the trial's number, because trials share the node's ids and keys.
    """

    name: str
    holds: Callable[["Trial"], object]
    declared: Mapping[str, Any] = field(default_factory=dict)
    given: Mapping[str, Any] = field(default_factory=dict)
    app: Mapping[str, Any] = field(default_factory=dict)
    requests: Sequence[Sequence[Call]] = ((Call(),),)
    """The calls of one item are sent together if the route can do that."""
    decorator: Callable = lambda function: function
    fails: bool = False
    """Whether every attempt raises KeyError."""


@dataclass(frozen=True)
class Route:
    name: str
    send: Callable[["Trial", Sequence[Call]], object]
    family: str
    """Its name in the manual, which routes with the same behaviour share."""
    uses_node: bool = False
    listens: bool = False


class Trial(ExitStack):
    def __init__(self, row, route, node):
        super().__init__()
        self.row, self.route, self.node = row, route, node
        self.number = next(_numbers)
        self.app = App(node.addresses, **row.app)
        self.attempts = []
        self.confirmed = set()
        self.first_run = None
        """A route can set a function that runs instead of the first attempt of each call."""
        self.revive = None
        """A route can set a function that receives a call's id if `first_run` has made it dead."""
        self._started = set()

    @property
    def first(self):
        return self.attempts[0]

    @property
    def notes(self):
        return [attempt.note for attempt in self.attempts]

    @property
    def is_limited(self):
        return self.task._limit is not None

    def helper(self, function):
        """Declare a task that runs before the one under test."""
        name, serializer = f"helper-{next(_numbers)}", self.task.serializer
        return self.app.task(name=name, queue=HELPERS, serializer=serializer)(function)

    def filled(self, value):
        if isinstance(value, Mapping):
            return {name: self.filled(item) for name, item in value.items()}
        if value is SOON:
            return self.sent_at + PAUSE
        return value.replace("$", str(self.number)) if isinstance(value, str) else value

    def send(self):
        """Declare the task and send the calls, without running any of them."""
        self._declare()
        self.testing = self.enter_context(self.app.testing(realistic=True))
        self.memory = self.client = self.enter_context(self.testing.client())
        self.sent_at = self.testing.clock.now
        if self.route.uses_node:
            self.client = self.node.client
            self.callback(self.client.cancel_where, states=_WAITING)
        given = self.filled(self.row.given)
        if parent := given.get("depends_on"):
            job = self.helper(lambda: None).options(id=parent, delay=PAUSE).enqueue()
            if self.route.uses_node:
                self.client.enqueue(HELPERS, b"", id=job.id)
        for index, calls in enumerate(self.row.requests):
            if index:
                self._confirm(self.client, self.waiting(self.client))
                self.testing.advance(BETWEEN_REQUESTS)
                time.sleep(BETWEEN_REQUESTS.total_seconds())  # The node's clock must move too.
            self.route.send(self, [call._replace(options=given | call.options) for call in calls])
            self._run(HELPERS)

    def finish(self):
        """Confirm the calls and advance the clock until all of them have run."""
        if self.route.uses_node:
            self._copy_from_node()
        for _ in range(_ROUNDS_MAX):
            self._run()
            waiting = self.waiting(self.memory)
            if self._confirm(self.memory, waiting) or any(x.state == "ready" for x in waiting):
                continue
            starts = [task.not_before for task in waiting if task.state == "scheduled"]
            if not starts:
                return
            self.testing.advance(min(starts) - self.testing.clock.now)
        raise AssertionError("the calls do not finish")

    def waiting(self, client):
        return list(client.tasks(states=_WAITING))

    def _copy_from_node(self):
        for task in self.waiting(self.client):
            if task.queue != HELPERS:
                delay_ms = max(task.not_before_at_ms - task.enqueued_at_ms, 0)
                options = structs.replace(task.options or TaskOptions(), name=task.name)
                fields = self.client.payload(task.id), task.priority, delay_ms, task.attempts_max
                self.memory.enqueue_many(task.queue, [NewTask(task.id, *fields, options=options)])

    def _declare(self):
        def target(previous: object, order: int, note: str) -> None:
            run = current()
            if self.first_run and run.task_id not in self._started:
                self._started.add(run.task_id)
                return self.first_run(Call(order, note))
            stored = self.memory.task(run.task_id), self.memory.payload(run.task_id)
            waited = self.testing.clock.now - self.sent_at
            hours = run.deadline and round((run.deadline - time.monotonic()) / 3_600)
            keys = [x.key for x in self.memory.limits() if x.leased] if self.is_limited else []
            self.attempts.append(Attempt(order, note, *stored, run.headers, waited, hours, keys))
            if self.row.fails:
                raise KeyError(order)
            return None

        options = {"queue": QUEUE, "on": TOPIC if self.route.listens else None}
        options |= self.filled(self.row.declared)
        self.task = self.app.task(**options)(self.row.decorator(target))
        if "check_queue" in options:
            self.task.check(lambda previous, order, note: True)

    def _run(self, queue=None):
        for record in self.testing.run_pending(queue=queue, fail_fast=False):
            if isinstance(record.error, DoNotRetry):
                if self.revive:
                    self.revive(record.id)
            elif record.error and record.task is not self.task:  # A helper could not send a call.
                raise record.error

    def _confirm(self, client, tasks):
        """Confirm the committed two-phase calls, and return whether there were any."""
        ids = [
            task.id
            for task in tasks
            if task.state == "blocked"
            if any(reason.rule == "unconfirmed" for reason in client.why(task.id).reasons)
            if ROLLED_BACK.encode() not in client.payload(task.id)
        ]
        self.confirmed.update(ids)
        return bool(ids and client.confirm_many(ids))


@contextmanager
def _warnings():
    """Yield a list that has Python's warnings and the logged ones after the block."""
    logger, log = logging.getLogger("raftq"), logging.handlers.BufferingHandler(1_000)
    log.setLevel(logging.WARNING)
    log.addFilter(lambda record: not record.name.startswith("raftq.client.transport"))
    with warnings.catch_warnings(record=True) as caught, ExitStack() as stack:
        warnings.simplefilter("always", UserWarning)
        stack.callback(setattr, logger, "propagate", logger.propagate)
        stack.callback(logger.removeHandler, log)
        logger.propagate = False
        logger.addHandler(log)
        messages = []
        yield messages
    messages += [str(warning.message) for warning in caught]
    messages += [record.msg for record in log.buffer if record.msg not in _UNRELATED_WARNINGS]


def observe(row, route, node, *, runs=True):
    """Return the outcome of a cell, and details for the report of a failure."""
    try:
        with _warnings() as messages, Trial(row, route, node) as trial:
            trial.send()
            if runs:
                trial.finish()
            is_applied = (trial.attempts or not runs) and row.holds(trial)
    except Unavailable:
        return Outcome.UNAVAILABLE, ""
    except (UnreadablePayload, UnknownTaskName) as error:  # The sender does not see these.
        return Outcome.IGNORED, str(error)
    except (RequestError, InvalidTask) as error:
        return Outcome.REJECTED, str(error)
    except Exception as error:
        error.add_note(f"The cell is {row.name!r} by {route.name!r}.")
        raise
    if messages:
        return Outcome.WARNED, messages[0]
    ran = [(attempt.note, attempt.status.options) for attempt in trial.attempts]
    return Outcome.APPLIED if is_applied else Outcome.IGNORED, f"these ran: {ran}"
