"""Clients ignore unknown fields in replies, and nodes reject them everywhere else."""

import msgspec
import pytest
from tests.support.compatibility.message_types import RECEIVED, filled

from raftq.client.transport.pending_calls import reply_from_wire
from raftq.protocol.commands import Enqueue, SetLimit, SetQueue, SetQuota, SetSchedule
from raftq.protocol.errors import InternalError, InvalidRequest
from raftq.protocol.groups import GroupEntry, PutGroup, SpreadQueue, SpreadSettings
from raftq.protocol.operations import METHOD_OF
from raftq.protocol.options import (
    Backoff,
    KeyLimit,
    QueueSettings,
    Quota,
    Rate,
    Schedule,
    TaskOptions,
)
from raftq.protocol.replies import Settings
from raftq.protocol.versions import ENTRY_VERSION
from raftq.protocol.wire import codec
from raftq.protocol.wire.entries import decode_entry
from raftq.protocol.wire.requests import call_of


def unpacked(value, extended):
    """Return a message as plain data, with an unknown field in each instance of `extended`."""
    if isinstance(value, list | tuple):
        return [unpacked(item, extended) for item in value]
    if not isinstance(value, msgspec.Struct):
        return msgspec.to_builtins(value, builtin_types=[bytes])
    fields = {name: unpacked(x, extended) for name, x in msgspec.structs.asdict(value).items()}
    if isinstance(value, extended):
        fields["unknown"] = {"nested": [1]}
    config = value.__struct_config__
    tag = [] if config.tag is None else [config.tag]
    return [*tag, *fields.values()] if config.array_like else fields


@pytest.mark.parametrize("kind", RECEIVED)
def test_a_client_ignores_an_unknown_field_in_every_struct(kind):
    reply = filled(kind)
    assert reply_from_wire(kind, unpacked(reply, msgspec.Struct)) == reply


@pytest.mark.parametrize("quota", [{"unknown": 1, "tasks_max": "many"}, {"tasks_max": {}}, [1]])
def test_a_client_rejects_a_malformed_known_field(quota):
    with pytest.raises(InternalError, match="malformed"):
        reply_from_wire(Settings, [114, quota, []])


ROUTES = {
    "request": lambda method, call: call_of(codec.encode(method), codec.encode([1, *call[1:]])),
    "forwarded": lambda _, call: codec.decode_call(codec.encode(call)),
    "log": lambda _, call: decode_entry(codec.encode([ENTRY_VERSION, 0, 0, [call]])),
}


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    ("kind", "extended"),
    [
        (Enqueue, TaskOptions),
        (Enqueue, Backoff),
        (SetQueue, Rate),
        (SetLimit, KeyLimit),
        (SetQuota, Quota),
        (SetSchedule, Schedule),
        (SpreadQueue, QueueSettings),
        (SpreadQueue, SpreadSettings),
        (PutGroup, GroupEntry),
    ],
)
def test_a_node_rejects_an_unknown_field(route, kind, extended):
    ROUTES[route](METHOD_OF[kind], unpacked(filled(kind), ()))
    with pytest.raises(InvalidRequest):
        ROUTES[route](METHOD_OF[kind], unpacked(filled(kind), extended))
