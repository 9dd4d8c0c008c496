"""Passes a value through the encoding and decoding of an argument, a result, a step or a signal."""

from raftq import App
from raftq.app.serialization.secrets import NO_SECRETS
from raftq.app.serialization.serializer import MsgpackSerializer
from raftq.app.serialization.value_types import ValueType, encode_signal, signal_type
from raftq.protocol.wire.envelope import call_payload


def task_of(annotation, serializer=None):
    def function(value): ...

    function.__annotations__ = {"value": annotation, "return": annotation}
    return App(serializer=serializer or MsgpackSerializer()).task(name="task")(function)


def argument(annotation, value):
    task = task_of(annotation)
    return task.decode_arguments(task.payload((value,), {}, {}))[0][0]


def json_argument(annotation, value):
    """Read a JSON value as the HTTP API passes it on."""
    return task_of(annotation).decode_arguments(call_payload("task", [value], {}))[0][0]


def result(annotation, value):
    task = task_of(annotation)
    return task.decode_result(task.encode_result(value))


def step(annotation, value):
    typed = ValueType(MsgpackSerializer(), annotation)
    return typed.decode(typed.encode("step", value, "task", NO_SECRETS), "step", "step")


def signal(annotation, value):
    serializer = MsgpackSerializer()
    stored = encode_signal(serializer, "go", value)
    return signal_type(serializer, annotation).decode(stored, "signal", "go")
