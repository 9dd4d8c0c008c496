"""Finds the types within messages, and builds messages in which every field is set."""

from typing import get_args

from msgspec import inspect, structs

from raftq.protocol.events import Subscribed, TaskEvent
from raftq.protocol.replies import HelloReply, Reply

RECEIVED = (*get_args(Reply), HelloReply, Subscribed, TaskEvent)
"""The typed messages that a client receives."""
_CONSTANTS = {inspect.BoolType: True, inspect.FloatType: 1.0, inspect.NoneType: None}


def types_within(kind):
    """Return the description of every struct and enum that a type can contain, by class."""
    described = {}

    def visit(node):
        if isinstance(node, inspect.StructType | inspect.EnumType):
            if node.cls in described:
                return
            described[node.cls] = node
        if isinstance(node, inspect.Type | inspect.Field):
            node = structs.astuple(node)
        for part in node if isinstance(node, tuple) else ():
            visit(part)

    visit(inspect.type_info(kind))
    return described


def filled(kind):
    """Return a value with all optional parts, and with every alternative in its lists."""
    return _examples(inspect.type_info(kind))[0]


def _examples(kind):
    match kind:
        case inspect.Metadata():
            return _examples(kind.type)
        case inspect.UnionType():
            return [example for member in kind.types for example in _examples(member)]
        case inspect.StructType():
            return [kind.cls(**{field.name: _examples(field.type)[0] for field in kind.fields})]
        case inspect.ListType():
            return [_examples(kind.item_type)]
        case inspect.VarTupleType():
            return [tuple(_examples(kind.item_type))]
        case inspect.TupleType():
            return [tuple(_examples(item)[0] for item in kind.item_types)]
        case inspect.DictType():
            return [{_examples(kind.key_type)[0]: _examples(kind.value_type)[0]}]
        case _:
            return [_scalar(kind)]


def _scalar(kind):
    match kind:
        case inspect.EnumType():
            return next(iter(kind.cls))
        case inspect.IntType():
            return max(kind.ge or 0, 1)
        case inspect.BytesType():
            return bytes(kind.min_length or 1)
        case inspect.StrType():
            return "a" * (kind.min_length or 1)
        case inspect.LiteralType():
            return kind.values[0]
        case _:
            return _CONSTANTS[type(kind)]
