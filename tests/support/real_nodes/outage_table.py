"""What every public operation and command needs of an installation with two groups.

A row calls a bound method, or formats a command line, with a `Subject` of its own: a queue, or a
task in some state. A method that is blocking, async, or both, has one row.
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from tests.support.real_nodes.feeds import batch

from raftq import App, AsyncClient, BatchTask, Chain, Client, Draft, Flow, Group, Job, Jobs, Task
from raftq.app.application.schedules import ScheduleDecorator
from raftq.app.application.topics import Topic
from raftq.protocol.commands import (
    AckItem,
    AgainItem,
    AnyWaitItem,
    ExtendItem,
    FailItem,
    OpenWait,
    RequeueItem,
    SuspendItem,
)
from raftq.protocol.history import AttemptReport
from raftq.protocol.options import Schedule, WorkerDescription
from raftq.protocol.repairs import RepairPlan
from raftq.protocol.steps import FailedStep
from raftq.protocol.topics import Binding


class Needs(Enum):
    HOME = auto()
    ALL = auto()
    TASK = auto()
    """The task's group. The row runs with a task of each group."""
    QUEUE = auto()
    """The groups of the queue. The row runs with a spread queue and with another one."""
    CHOSEN = auto()
    """The group that the caller names. The row runs with each."""
    ANY = auto()
    """Any group: the row returns what the others have, and reports the one that is down."""
    PICKED = auto()
    """The group that the client picks for new tasks, which may be down without its knowledge."""


@dataclass(frozen=True)
class Row:
    needs: Needs
    call: Callable | str
    state: str = "ready"
    """The state of the subject's task. With `None`, its queue is empty."""
    waits: bool = False
    """Whether it uses its whole timeout for a group that is down."""
    one_node: bool = False
    """Whether it may also succeed in a group that has lost its majority."""
    answer: str = ""
    """A part of the rejection that counts as success, if success would disturb other rows."""


def _rows(needs):
    return lambda call, state="ready", **more: Row(needs, call, state, **more)


home, every, task, queue, chosen, partial, picked = map(_rows, Needs)


def leased(call, **more):
    return task(call, "leased", waits=True, **more)


def work(call, state="ready", **more):
    return home(call, state, waits=True, **more)


def plain(method, _):
    return method()


def by_id(method, s):
    return method(s.id)


def by_name(method, s):
    return method(s.queue)


def by_filter(method, s):
    return method(queue=s.queue)


CLIENT = {
    "enqueue": work(lambda m, s: m(s.queue, b"x")),
    "enqueue_many": task(lambda m, s: m("spread", [s.new_task]), waits=True),
    "enqueue_parts": task(lambda m, s: m([("spread", [s.new_task])]), waits=True),
    "enqueue_spread": picked(lambda m, s: m("spread", [b"x"])),
    "prepare": work(lambda m, s: m(s.queue, b"x", confirm_within=60)),
    "confirm": task(by_id, waits=True, answer="is ready"),
    "confirm_many": task(lambda m, s: m([s.id]), waits=True),
    "publish": work(lambda m, s: m("news", b"x")),
    "bind": home(lambda m, s: m(s.queue, s.queue)),
    "put_binding": home(lambda m, s: m(Binding(s.queue, s.queue))),
    "unbind": home(lambda m, s: m(s.queue, s.queue)),
    "bindings": home(plain),
    "set_value": work(lambda m, s: m(s.queue, b"x", ttl=60)),
    "set_result": work(lambda m, s: m(s.queue, b"x", ttl=60)),
    "add_to_value": work(lambda m, s: m(s.queue, 1, ttl=60)),
    "delete_values": work(lambda m, s: m([s.queue])),
    "values": work(by_name),
    "lease": work(lambda m, s: m(s.queue, worker="w")),
    "watch": work(lambda m, s: m([s.queue], worker="w", wait=0)),
    "announce_worker": work(lambda m, s: m("w", WorkerDescription(queues=["calls"]))),
    "ack": leased(lambda m, s: m(s.token)),
    "ack_many": leased(lambda m, s: m([AckItem(s.token)])),
    "fail": leased(lambda m, s: m(s.token, "no")),
    "fail_many": leased(lambda m, s: m([FailItem(s.token, "no")])),
    "requeue": leased(lambda m, s: m(s.token)),
    "requeue_many": leased(lambda m, s: m([RequeueItem(s.token)])),
    "extend": leased(lambda m, s: m(s.token, 60)),
    "extend_many": leased(lambda m, s: m([ExtendItem(s.token, 60_000)])),
    "checkpoint": leased(lambda m, s: m(s.token, "step", b"x")),
    "record_failures": leased(
        lambda m, s: m(s.token, [FailedStep("step", 1, "no", is_replayed=False)])
    ),
    "emit": leased(lambda m, s: m([batch(s.token, 0, b"x")])),
    **dict.fromkeys(["read_feed", "feed_head"], task(by_id, waits=True)),
    "suspend_many": leased(lambda m, s: m([SuspendItem(s.token, "sleep", 60_000)])),
    "report_attempts": leased(lambda m, s: m([AttemptReport(s.id.bytes, s.token, s.queue, "x")])),
    "signal": task(lambda m, s: m(s.id, "go"), waits=True),
    "signal_with_start": task(lambda m, s: m("spread", s.new_task, "go"), waits=True),
    "end_wait": leased(lambda m, s: m(AnyWaitItem(s.token, "nap", waits=[OpenWait("nap", 0)]))),
    "widen_wait": leased(lambda m, s: m(s.token, "nap", ["go"]), answer="no step"),
    "end_runs": leased(lambda m, s: m([AgainItem(s.token, b"x")])),
    "cancel": task(by_id),
    "cancel_many": task(lambda m, s: m([s.id])),
    "edit": task(lambda m, s: m(s.id, priority=1)),
    "retry": task(by_id, "dead"),
    "plan_repair": task(by_id, "dead", answer="no recorded failure"),
    "repair": task(
        lambda m, s: m(RepairPlan(s.id.bytes, [], [], "")), "dead", answer="no recorded failure"
    ),
    "restart": task(lambda m, s: m(s.id, s.token), "leased"),
    "resumes": task(lambda m, s: m([s.id]), "dead"),
    "erase": task(by_id, "done"),
    **dict.fromkeys(["task", "payload", "arguments", "why", "steps"], task(by_id)),
    "result": task(lambda m, s: m(s.id, wait=0.1), "done", waits=True),
    **dict.fromkeys(["record", "workflow"], task(by_id, one_node=True)),
    "events": task(lambda m, s: m(task_id=s.id), one_node=True),
    **dict.fromkeys(["queue", "purge", "pause", "resume"], queue(by_name)),
    **dict.fromkeys(["tasks", "tasks_page", "cancel_where", "discard"], queue(by_filter)),
    **dict.fromkeys(["retry_where", "redrive"], queue(by_filter)),
    "move": queue(lambda m, s: m("target", queue=s.queue)),
    "set_queue": queue(lambda m, s: m(s.queue, max_attempts=7)),
    "delete_queue": queue(by_name, None),
    **dict.fromkeys(["queues", "task_names", "workers"], every(plain)),
    **dict.fromkeys(["search", "statistics", "errors", "workflows", "findings"], partial(plain)),
    **dict.fromkeys(["quota", "limits", "schedules", "groups"], home(plain)),
    "set_quota": home(lambda m, s: m(max_tasks=10**6)),
    "set_limit": home(lambda m, s: m(s.queue, concurrency=1)),
    "set_override": home(lambda m, s: m(s.queue, "none")),
    "queue_limits": home(lambda m, s: m(s.queue)),
    "set_schedule": home(lambda m, s: m(s.queue, s.queue, b"x", every="1d")),
    "put_schedule": home(lambda m, s: m(s.queue, Schedule(s.queue, b"x", every_ms=10**8))),
    "delete_schedule": home(by_name),
    **dict.fromkeys(
        ["schedule", "pause_schedule", "resume_schedule"], home(lambda m, s: m("daily"))
    ),
    "schedule_runs": home(lambda m, s: m("daily"), one_node=True),
    "spread_queue": home(lambda m, s: m("wide")),
    "add_group": home(lambda m, s: m(s.other_addresses), one_node=True, answer="has been used"),
    **dict.fromkeys(["drain_group", "retire_group"], home(lambda m, s: m(9), answer="no group 9")),
    "group": chosen(lambda m, s: m(s.group).queues()),
    "prefer_leader": home(lambda m, s: m(None)),
    "cluster": home(plain, one_node=True),
    **dict.fromkeys(["member", "changes"], home(lambda m, s: m(s.survivor), one_node=True)),
    "add_member": home(lambda m, s: m("n9", s.peer_address), answer="n1"),
    "remove_member": home(lambda m, s: m("n9")),
    "transfer_leadership": home(lambda m, s: m("n9"), answer="n9"),
    "reset_time": home(plain),
    "resolve_dispute": home(lambda m, s: m("n9"), answer="n9", one_node=True),
}
_CLIENT_LOCAL = "close new_id new_task over"
_SENDS = {"enqueue": picked(plain)}
_FLOW_LOCAL = "build plan queues sources"
_TASK_LOCAL = """check check_keys decode_arguments decode_result draft encode_result job make_draft
    options payload read s validate"""

METHODS = {
    Client: (CLIENT, f"{_CLIENT_LOCAL} run"),
    AsyncClient: (CLIENT, _CLIENT_LOCAL),
    App: (
        {
            "enqueue_many": picked(lambda m, s: m([s.app.named("double").draft(1)])),
            "gather": task(lambda m, s: m([s.job], timeout=s.timeout), "done", waits=True),
            "as_completed": task(lambda m, s: m([s.job], timeout=s.timeout), "done", waits=True),
            "publish": work(lambda m, s: m("news", 1)),
            "replay": task(lambda m, s: m(s.job), answer="payload"),
            **dict.fromkeys(["sync_schedules", "sync_bindings", "saved_schedules"], home(plain)),
            **dict.fromkeys(["saved_schedule", "delete_schedule"], home(lambda m, s: m("absent"))),
        },
        """add_schedule autodiscover batch chain close declare decode durable group job meant named
        new_async_client new_client pause_ms read read_packed resolve_task run_without_cluster
        schedule task testing topic""",
    ),
    ScheduleDecorator: ({"save": home(lambda m, s: m(s.app.named("double"), 1))}, ""),
    Topic: ({"publish": work(lambda m, s: m(1))}, ""),
    Task: ({"enqueue": picked(lambda m, s: m(1))}, _TASK_LOCAL),
    BatchTask: ({"enqueue": work(lambda m, s: m(1))}, _TASK_LOCAL),
    Draft: (
        _SENDS | {"send": picked(plain), "signal": picked(lambda m, s: m("go"))},
        "job place plan with_options",
    ),
    Flow: (_SENDS, _FLOW_LOCAL),
    Chain: (_SENDS, f"{_FLOW_LOCAL} on_failure on_success"),
    Group: (_SENDS, f"{_FLOW_LOCAL} join"),
    Job: (
        {
            **dict.fromkeys(["status", "why", "progress", "steps", "flow", "cancel"], task(plain)),
            "confirm": task(plain, waits=True, answer="is ready"),
            "signal": task(lambda m, s: m("go"), waits=True),
            "result": task(lambda m, s: m(s.timeout), "done", waits=True),
            "feed": task(lambda m, s: m(timeout=s.timeout), "done", waits=True),
            "latest": task(
                lambda m, s: m("x", timeout=s.timeout), "done", waits=True, answer="without"
            ),
            "erase": task(plain, "done"),
            "save_records": task(lambda m, s: m(s.file), answer="payload"),
        },
        "end with_id",
    ),
    Jobs: (
        {
            **dict.fromkeys(["statuses", "cancel"], task(plain)),
            "results": task(lambda m, s: m(s.timeout), "done", waits=True),
        },
        "",
    ),
}
"""The rows of each class, and the names of its methods that send no request."""

COMMANDS = {
    "call": work("double 1"),
    "enqueue": work("{queue} x"),
    "lease": work("{queue}"),
    "extend": leased("{token}"),
    "ack": leased("{token}"),
    "fail": leased("{token} no"),
    "requeue": leased("{token}"),
    **dict.fromkeys(["status", "task show", "task why", "task cancel"], task("{id}")),
    "task follow": task("{id}", "done", waits=True),
    "task edit": task("{id} --priority 1"),
    "task confirm": task("{id}", waits=True, answer="is ready"),
    "task signal": task("{id} go", waits=True),
    "task retry": task("{id}", "dead"),
    "task repair": task("{id} --yes", "dead", answer="no recorded failure"),
    "task restart": task("{id}", "leased"),
    "task release": task("{id}", answer="does not wait for newer code"),
    "task erase": task("{id}", "done"),
    "workflow show": task("{id}", one_node=True, answer="no known workflow"),
    "events tail": task("--task {id} --after {positions} --count 1", one_node=True),
    "events changes": home("", one_node=True),
    **dict.fromkeys(["task list", "worker list"], queue("-q {queue}")),
    **dict.fromkeys(["queue show", "queue pause", "queue resume"], queue("{queue}")),
    **dict.fromkeys(["queue purge", "queue retry", "queue redrive"], queue("{queue} -y")),
    "queue discard": queue("{queue} -y"),
    "queue move": queue("{queue} target -y"),
    "queue set": queue("{queue} --max-attempts 7"),
    "queue delete": queue("{queue}", None),
    **dict.fromkeys(["queue list", "task names", "group list"], every("")),
    "doctor": every(""),
    "top": home("--once --interval 200ms", one_node=True),
    **dict.fromkeys(["search", "stats", "errors", "workflow list"], partial("")),
    "schedule set": home("{queue} {queue} x --every 1d"),
    "schedule delete": home("{queue}", answer="no schedule"),
    **dict.fromkeys(["schedule list", "topic list", "limit list"], home("")),
    **dict.fromkeys([f"schedule {x}" for x in ("show", "next", "pause", "resume")], home("daily")),
    "schedule runs": home("daily", one_node=True),
    "topic bind": home("{queue} {queue}"),
    "topic unbind": home("{queue} {queue}", answer="no such binding"),
    "topic publish": work("news"),
    "limit set": home("{queue} --concurrency 1"),
    "limit override": home("none --queue {queue} --remove", answer="has no override"),
    "limit remove": home("{queue}", answer="no limit is set"),
    "quota show": chosen("--group {group}"),
    "quota set": chosen("--max-tasks 1000000 --group {group}"),
    "cluster status": chosen("--group {group}", one_node=True, answer="no leader"),
    "cluster add": chosen("n9 {peer_address} --group {group}", answer="n1"),
    "cluster remove": chosen("n9 --group {group}", answer="n9", one_node=True),
    "cluster transfer-leader": chosen("n9 --group {group}", answer="n9"),
    "cluster reset-time": chosen("--group {group}"),
    "cluster resolve-dispute": chosen("n9 --group {group}", answer="n9", one_node=True),
    "backup take": chosen("{file} --group {group}"),
    "backup silence": work(""),
    "group prefer": chosen("{group} --none"),
    "group add": home("{other_addresses}", one_node=True, answer="has been used"),
    **dict.fromkeys(["group drain", "group retire"], home("9", answer="no group 9")),
}
OTHER_COMMANDS = {
    *("dev", "restore", "recover", "inspect", "bench", "sim", "chaos", "node ready"),
    *("config show", "certs new", "token new", "backup verify", "backup list"),
    *("host init", "host add"),  # They use only the home group; see test_host.py.
    *("host renew", "host move", "host replace-ca"),  # They need a host's directory.
    "token list",  # It reports the nodes that do not answer; see test_token_list.py.
    "replay",  # It needs a process of its own; see test_replay_command.py.
    "worker",  # It outlasts every outage; see test_group_workers.py.
}
"""The commands that do not connect to a running installation, or never end."""
