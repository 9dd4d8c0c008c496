"""Finds the public entry points that can make a call, so that a new one needs a column."""

import inspect
import re

import msgspec
from tests.support.command_tree import commands

import raftq
from raftq.app.application.schedules import ScheduleDecorator
from raftq.app.application.topics import Topic
from raftq.protocol.operations import OPERATIONS

_CARRIES_A_CALL = re.compile(
    r"\bargs\b|payload|Draft\[|Signature\[|Single\[|FollowUp|NewTask|Chain\[|enqueue|\.Schedule\b"
)
_SAME_METHODS = {"AsyncClient": "Client", "BatchTask": "Task", "Chain": "Signature"}
_WITHOUT_COLUMN = {
    "A column with another name calls it.": """
        Task.draft, Task.s, Flow.enqueue, Group.enqueue, Signature.enqueue, Client.new_task""",
    "It builds its calls with the code of a column.": """
        App.aenqueue_many, App.publish, App.apublish, Topic.apublish, Context.aspawn,
        Draft.aenqueue, Flow.aenqueue, Group.aenqueue, Signature.aenqueue,
        ScheduleDecorator.asave, POST /v1/signals, POST /v1/leases/{token}/ack""",
    "It sends bytes without an App, as the columns by name do.": """
        Client.ack, Client.enqueue_many, Client.enqueue_parts, Client.enqueue_spread,
        Client.prepare, Client.publish, Client.put_schedule, Client.set_schedule,
        Client.signal_with_start, raftq enqueue, raftq schedule set""",
    "It is the released name of an internal method.": """
        App.read, Draft.with_options, Signature.draft_for_failure, Task.decode_arguments,
        Task.make_draft, Task.payload""",
    "It sends no call.": """
        Client.payload, Client.set_quota, Context.step, Context.astep, raftq search,
        POST /v1/tasks/{id}/repair""",
}
WITHOUT_COLUMN = {name.strip() for names in _WITHOUT_COLUMN.values() for name in names.split(",")}


def entry_points():
    """Yield those whose parameters or result have arguments, a payload or an unsent call."""
    exported = {getattr(raftq, name) for name in raftq.__all__}
    for owner in filter(inspect.isclass, {*exported, Topic, ScheduleDecorator}):
        for name, method in inspect.getmembers(owner, inspect.isfunction):
            if name[0] != "_" and _CARRIES_A_CALL.search(f"{name}{inspect.signature(method)}"):
                yield f"{_SAME_METHODS.get(owner.__name__, owner.__name__)}.{name}"
    for operation in OPERATIONS:
        if "name='payload'" in repr(msgspec.inspect.type_info(operation.call)):
            yield from (route.http.partition("?")[0] for route in operation.routes)
    for name, command in commands().items():
        if any(
            re.fullmatch("payload|args|arguments|words|edits", parameter.name)
            for parameter in command.params
        ):
            yield f"raftq {name}"
