"""The columns of the table: every way to make a call. A name starts with the entry point."""

import asyncio
import json
import sys
import warnings
from datetime import datetime
from types import ModuleType
from unittest.mock import patch

import msgspec
from tests.support.command_tree import commands
from tests.support.real_nodes import nodes
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.routes.trial import TOPIC, Route, Unavailable

from raftq import DoNotRetry, InvalidRequest, current
from raftq.client import NewTask
from raftq.protocol import limits
from raftq.protocol.wire.envelope import call_payload

ROUTES: dict[str, Route] = {}
DIRECT = "`enqueue` and drafts"
FIRST = "the first tasks of a workflow"
LATER = "the later tasks of a workflow"
ON_FAILURE = "`on_failure`"
CHILD = "`spawn` and `follow_up`"
TWO_PHASE = "a two-phase enqueue"
ROUND = "`run.again`"
RETRY = "a retry"
EDITED = "a retry with edited arguments"
SCHEDULE = "`app.schedule`"
PUBLISH = "`app.topic`"
WITH_APP = "`raftq call --app`"
SCHEDULE_WITH_APP = "`raftq call --app --every`"
BY_NAME = "a call by name"
SCHEDULE_BY_NAME = "a schedule by name"
PUBLISH_BY_NAME = "a publish without an App"
_MISTAKE = 100
"""An edit or a new round subtracts this from the order."""


def together(name, family, send):
    """Add a route whose `send` takes the trial and all calls of a request."""
    uses_node = name.startswith(("raftq ", "POST ", "PUT ")) and family != EDITED
    listens = family in (PUBLISH, PUBLISH_BY_NAME)
    ROUTES[name] = Route(name, send, family, uses_node, listens)


def singly(name, family, send):
    """Add a route whose `send` takes the trial and one call."""
    together(name, family, lambda trial, calls: [send(trial, call) for call in calls])


def awaited(send):
    return lambda *args: asyncio.run(send(*args))


def source(trial, call):
    return trial.task.options(**call.options) if call.options else trial.task


def draft(trial, call):
    return source(trial, call).draft(*call.args)


def enqueue(trial, call):
    return source(trial, call).enqueue(*call.args)


def two_phase(trial, call):
    enqueue(trial, call._replace(options={"confirm_within": "1h", **call.options}))


singly("Task.enqueue", DIRECT, enqueue)
singly("Task.aenqueue", DIRECT, awaited(lambda t, call: source(t, call).aenqueue(*call.args)))
singly("Draft.enqueue", DIRECT, lambda t, call: draft(t, call).enqueue())
singly("Draft.signal", DIRECT, lambda t, call: draft(t, call).signal("go"))
together(
    "App.enqueue_many", DIRECT, lambda t, calls: t.app.enqueue_many(draft(t, x) for x in calls)
)
singly("Job.confirm", TWO_PHASE, two_phase)

# ---------------------------------------------------------------- workflows


def head(trial, call):
    return source(trial, call).s(*call.args)


def tail(trial, call):
    return source(trial, call).s(*call.args[1:])


def group(trial, calls):
    return trial.app.group(head(trial, call) for call in calls)


def other(trial):
    return trial.helper(lambda previous=None: "input").s()


def die(_=None):
    raise DoNotRetry("on purpose")


def join(trial, call, members=2):
    trial.app.group([other(trial)] * members).join(tail(trial, call)).enqueue()


def join_in_stages(trial, call):
    with patch.object(limits, "PARENTS_MAX", 1):  # The tests of sizes use the real limit.
        join(trial, call)


singly("App.chain, head", FIRST, lambda t, call: (head(t, call) | other(t)).enqueue())
together("App.group", FIRST, lambda t, calls: group(t, calls).enqueue())
singly("App.chain, tail", LATER, lambda t, call: (other(t) | tail(t, call)).enqueue())
singly(
    "Signature.without_results",
    LATER,
    lambda t, call: (other(t) | head(t, call).without_results()).enqueue(),
)
singly("Group.join", LATER, join)
singly("Group.join, in stages", LATER, join_in_stages)
singly("Signature.on_success", LATER, lambda t, call: other(t).on_success(tail(t, call)).enqueue())
singly(
    "Signature.on_failure",
    ON_FAILURE,
    lambda t, call: t.helper(die).s().on_failure(tail(t, call)).enqueue(),
)

# ---------------------------------------------------------------- from a running task


def in_task(send):
    return lambda trial, calls: trial.helper(lambda: send(trial, calls)).enqueue()


def spawn(trial, calls):
    current().spawn("children", group(trial, calls))


def follow_up(trial, calls):
    for call in calls:
        current().follow_up(draft(trial, call))


def follow_up_of_step(trial, calls):
    current().step("step", lambda: follow_up(trial, calls))


def next_round(trial, call):
    trial.first_run = lambda old: current().again(*old._replace(order=old.order - _MISTAKE).args)
    enqueue(trial, call._replace(order=call.order + _MISTAKE))


together("Context.spawn", CHILD, in_task(spawn))
together("Context.follow_up", CHILD, in_task(follow_up))
together("Context.follow_up, in a step", CHILD, in_task(follow_up_of_step))
singly("Context.again", ROUND, next_round)

# ---------------------------------------------------------------- without the task's declaration


def by_name(trial, call, name=None):
    """Return the queue, the JSON of the call and the remaining options."""
    options = dict(call.options)
    if any(value is None or callable(value) for value in options.values()):
        raise Unavailable
    body = {"name": name or trial.task.name, "args": call.args, "kwargs": {}}
    body["headers"] = options.pop("headers", {})
    if name and "queue" in options:
        raise Unavailable
    return options.pop("queue", trial.task.queue), body, options


def client_enqueue(trial, call):
    queue, body, options = by_name(trial, call)
    trial.client.enqueue(queue, call_payload(**body, has_backoff="backoff" in options), **options)


def json_task(trial, call, name=None):
    """Return the queue and the task in the terms of the HTTP API, with only the given fields."""
    queue, body, options = by_name(trial, call, name)
    try:
        new = trial.client.new_task(b"", **options)
    except InvalidRequest:
        raise Unavailable from None
    task = {"call": body, "options": msgspec.to_builtins(new.options) or {}}
    for field, names in {
        "priority": {"priority"},
        "delay_ms": {"delay", "debounce"},
        "attempts_max": {"max_attempts"},
        "not_before_at_ms": {"not_before", "at"},
    }.items():
        if names & options.keys():
            task[field] = getattr(new, field)
    if "id" in options:
        task["id"] = options["id"]
    if "depends_on" in options:
        task["options"]["depends_on"] = [options["depends_on"]]
    task["options"] |= {name: value for name, value in options.items() if name.startswith("on_")}
    return queue, task


def http(trial, path, body, method="POST"):
    answer = nodes.call(trial.node.process, method, path, body)
    if answer.status in (400, 409):
        raise InvalidRequest(answer.body.decode())
    assert answer.status in (200, 201), answer.body


def http_enqueue(trial, call):
    queue, task = json_task(trial, call)
    http(trial, f"/v1/queues/{queue}/tasks", {"tasks": [task]})


def http_parts(trial, calls):
    tasks = [json_task(trial, call) for call in calls]
    http(trial, "/v1/tasks", {"parts": [{"queue": name, "tasks": [task]} for name, task in tasks]})


def command(trial, name, words, options, stdin=b""):
    """Run a command with the flags of those names, and repeat its warnings and errors in Python."""
    flags = {flag for parameter in commands()[name].params for flag in parameter.opts}
    for option, value in options.items():
        flag = "--" + option.replace("_", "-")
        if flag not in flags or value is None:
            raise Unavailable
        words = [*words, flag, value.isoformat() if isinstance(value, datetime) else value]
    words = [*name.split(), *map(str, words)]
    ended = raftq_inside(*words, stdin=stdin, RAFTQ_ADDRESSES=trial.node.addresses)
    if ended.code in (2, 6):
        raise InvalidRequest(ended.err)
    assert ended.code == 0, ended.err
    if "warning" in ended.err:
        warnings.warn(ended.err, stacklevel=1)


def app_path(trial):
    module = sys.modules["app_of_trial"] = ModuleType("app_of_trial")
    trial.callback(sys.modules.pop, module.__name__, None)
    module.app = trial.app
    return f"{module.__name__}:app"


def call_by_name(trial, call, **flags):
    options = {"queue": trial.task.queue, **call.options, **flags}
    command(trial, "call", [trial.task.name, *call.args], options)


def call_with_app(trial, call, **flags):
    options = {"app": app_path(trial), **call.options, **flags}
    command(trial, "call", [trial.task.name, *call.args], options)


def call_lines(trial, calls):
    if any(call.options != calls[0].options for call in calls):
        raise Unavailable
    lines = "\n".join(json.dumps(call.args) for call in calls).encode()
    options = {"app": app_path(trial), "jsonl": "-", **calls[0].options}
    command(trial, "call", [trial.task.name], options, lines)


singly("Client.enqueue", BY_NAME, client_enqueue)
singly("POST /v1/queues/{queue}/tasks", BY_NAME, http_enqueue)
together("POST /v1/tasks", BY_NAME, http_parts)
singly("raftq call", BY_NAME, call_by_name)
singly("raftq call, --app", WITH_APP, call_with_app)
together("raftq call, --app --jsonl", WITH_APP, call_lines)

# ---------------------------------------------------------------- schedules


def ticking(store):
    """Return a route that stores a schedule for each call, and lets all of them tick once."""

    def send(trial, calls):
        names = [f"schedule-{index}" for index in range(len(calls))]
        for name, call in zip(names, calls, strict=True):
            store(trial, call, name)
            if trial.route.uses_node:
                trial.memory.put_schedule(name, trial.client.schedule(name).schedule)
                trial.client.delete_schedule(name)
                trial.client.cancel_where(name=trial.task.name)  # It may have ticked there too.
        tick_ms = trial.memory.schedule(names[0]).next_at_ms
        trial.testing.advance(f"{tick_ms - trial.testing.clock.wall_ms}ms")
        trial.sent_at = trial.testing.clock.now
        for name in names:
            trial.memory.delete_schedule(name)

    return send


def declare_schedule(trial, call, name):
    if call.options:
        raise Unavailable
    trial.app.schedule(every="5m", name=name, args=call.args)(trial.task)
    trial.app.sync_schedules()


def save_schedule(trial, call, name):
    trial.app.schedule(every="5m", name=name).save(source(trial, call), *call.args)


def command_schedule(trial, call, name):
    call_with_app(trial, call, every="5m", schedule=name)


def http_schedule(trial, call, name):
    queue, task = json_task(trial, call)
    http(trial, f"/v1/schedules/{name}", {"queue": queue, "every_ms": 300_000, **task}, "PUT")


together("App.schedule", SCHEDULE, ticking(declare_schedule))
together("ScheduleDecorator.save", SCHEDULE, ticking(save_schedule))
together("raftq call, --app --every", SCHEDULE_WITH_APP, ticking(command_schedule))
together("PUT /v1/schedules/{name}", SCHEDULE_BY_NAME, ticking(http_schedule))

# ---------------------------------------------------------------- topics


def publish(trial, call):
    topic = trial.app.topic(TOPIC, **call.options)
    topic.publish(previous="input", order=call.order, note=call.note)


def bind_on_node(trial):
    (binding,) = trial.memory.bindings()
    if trial.client.put_binding(binding):
        trial.callback(trial.client.unbind, binding.queue, binding.pattern, name=binding.name)


def http_publish(trial, call):
    _, task = json_task(trial, call, TOPIC)
    bind_on_node(trial)
    http(trial, f"/v1/topics/{TOPIC}/publish", {"task": task})


def command_publish(trial, call):
    bind_on_node(trial)
    command(trial, "topic publish", [TOPIC, *call.args], call.options)


singly("Topic.publish", PUBLISH, publish)
singly(
    "Topic.publish, positional",
    PUBLISH,
    lambda t, call: t.app.topic(TOPIC, **call.options).publish(*call.args),
)
singly("POST /v1/topics/{topic}/publish", PUBLISH_BY_NAME, http_publish)
singly("raftq topic publish", PUBLISH_BY_NAME, command_publish)

# ---------------------------------------------------------------- retries


def retry(trial, call):
    trial.first_run, trial.revive = die, trial.memory.retry
    enqueue(trial, call)


def edited(edit):
    def send(trial, call):
        def revive(task_id):
            previous, order, note = trial.memory.arguments(task_id).args or call.args
            edit(trial, task_id, [previous, order - _MISTAKE, note])

        trial.first_run, trial.revive = die, revive
        enqueue(trial, call._replace(order=call.order + _MISTAKE))

    return send


def on_node(edit):
    """Edit a copy of the dead task on the node, and repeat the effect in testing mode."""

    def edit_copy(trial, task_id, args):
        client, options = trial.node.client, trial.memory.task(task_id).options
        options = options and msgspec.structs.replace(
            options, depends_on=[], confirm_within_ms=0, check_queue=None
        )
        copy = NewTask(client.new_id(), trial.memory.payload(task_id), options=options)
        client.enqueue_many("edited", [copy])
        (lease,) = client.lease("edited", worker="trial")
        client.fail(lease.token, "on purpose", is_final=True)
        before = client.task(copy.id)
        edit(trial, copy.uuid, args)
        after, args = client.task(copy.id), client.arguments(copy.id).args
        client.cancel(copy.id)
        assert (after.state, after.options) == ("ready", before.options)
        with warnings.catch_warnings(action="ignore"):
            client_edit(trial, task_id, args)

    return edit_copy


def client_edit(trial, task_id, args):
    trial.memory.retry(task_id, args=args)


def command_edit(trial, task_id, args):
    command(trial, "task retry", [task_id], {"arg": f"1={args[1]}"})


def http_edit(trial, task_id, args):
    http(trial, f"/v1/tasks/{task_id}/retry", {"args": args})


singly("Client.retry", RETRY, retry)
singly("Client.retry, edited", EDITED, edited(client_edit))
singly("raftq task retry", EDITED, edited(on_node(command_edit)))
singly("POST /v1/tasks/{id}/retry", EDITED, edited(on_node(http_edit)))
