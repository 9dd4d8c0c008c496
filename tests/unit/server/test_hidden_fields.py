"""The effects of a row in `ADDED_FIELDS`. Existing fields stand in for those of a later release."""

import pytest
from tests.support.asyncs import asynchronous
from tests.support.compatibility.message_types import RECEIVED, filled, types_within
from tests.support.fakes.server_bench import serving

from raftq.protocol import added_fields
from raftq.protocol.added_fields import ADDED_FIELDS, AddedField
from raftq.protocol.errors import Conflict
from raftq.protocol.operations import LOGGED
from raftq.protocol.options import KeyLimit, Quota, Schedule, TaskOptions
from raftq.protocol.versions import ENTRY_VERSION
from raftq.protocol.wire import codec
from raftq.server.admission import checks
from raftq.server.native import hidden_fields

NEW_FIELDS = [
    AddedField(TaskOptions, "fair_key", ENTRY_VERSION, "fairness"),
    AddedField(Schedule, "jitter_ms", ENTRY_VERSION, "jitter"),
    AddedField(KeyLimit, "concurrency", ENTRY_VERSION, "concurrency"),
    AddedField(Quota, "tasks_max", ENTRY_VERSION, "a quota of tasks"),
]


def holding_new_fields(kinds):
    contents = {kind: types_within(kind) for kind in kinds}
    return [
        pytest.param(kind, field, id=f"{kind.__name__}-{field.name}")
        for kind in kinds
        for field in NEW_FIELDS
        if field.struct in contents[kind]
    ]


@pytest.mark.parametrize(("kind", "field"), holding_new_fields(RECEIVED))
def test_every_reply_omits_a_hidden_field(kind, field):
    reply = filled(kind)
    visible = hidden_fields.HiddenFields([field]).omit(reply)
    assert codec.encode(field.name) in codec.encode(reply)
    assert codec.encode(field.name) not in codec.encode(visible)


def test_a_reply_without_such_a_field_is_not_copied():
    hidden = hidden_fields.HiddenFields(NEW_FIELDS)
    for kind in set(RECEIVED) - {case.values[0] for case in holding_new_fields(RECEIVED)}:
        assert hidden.omit(reply := filled(kind)) is reply


@pytest.mark.parametrize(("kind", "field"), holding_new_fields(LOGGED))
def test_every_command_with_a_new_field_needs_all_nodes(kind, field, monkeypatch):
    monkeypatch.setattr(checks, "ADDED_FIELDS", [field])
    checks._for_version(filled(kind), ENTRY_VERSION)
    with pytest.raises(Conflict, match=field.feature):
        checks._for_version(filled(kind), ENTRY_VERSION - 1)


@pytest.fixture
def later_release(monkeypatch):
    for module in (added_fields, hidden_fields):
        monkeypatch.setattr(module, "ADDED_FIELDS", (*ADDED_FIELDS, *NEW_FIELDS))
    hidden_fields.hidden_fields.cache_clear()
    yield
    hidden_fields.hidden_fields.cache_clear()


async def result_of(client, method, *params):
    _, _, error, result = await client.call(1, method, *params)
    assert error is None
    return result


HOURLY = {"queue": "mail", "payload": b"", "every_ms": 3_600_000}
STORED_VALUES = {
    # The write, the read, the value in its result, the hidden fields, and two values of the others.
    "schedule": (
        ["set_schedule", "digest"], "schedules", lambda result: result[1][0][1],
        {"jitter_ms": 5, "options": {"fair_key": "a"}}, HOURLY, {**HOURLY, "paused": True},
    ),
    "binding": (
        ["bind", "mail", "orders", 5, 0, 0], "bindings", lambda result: result[1][0][5],
        {"fair_key": "a"}, {"crashes_max": 1}, {"limit_key": "b"},
    ),
    "limit": (
        ["set_limit", "api"], "settings", lambda result: result[2][0][1],
        {"concurrency": 2}, {"rate": {"count": 1}}, {"rate": {"count": 2}},
    ),
    "quota": (
        ["set_quota"], "settings", lambda result: result[1],
        {"tasks_max": 9}, {"payload_bytes_max": 1}, {},
    ),
}  # fmt: skip


@pytest.mark.usefixtures("later_release")
@pytest.mark.parametrize("name", STORED_VALUES)
@asynchronous
async def test_a_client_reads_and_changes_only_the_fields_that_it_knows(name):
    write, read, value_in, hidden, before, after = STORED_VALUES[name]
    async with serving() as bench:
        bench.replica.apply([])  # The first entry sets the entry version.
        old, new = await bench.native(), await bench.native(hello=False)
        new.send([0, 0, "hello", [1, "test fields/999"]])
        await new.receive()
        await result_of(old, *write, before)

        await result_of(new, *write, before | hidden)
        assert value_in(await result_of(old, read)) in (before, before | {"options": {}})

        await result_of(old, *write, after)
        assert value_in(await result_of(new, read)) == after | hidden

        await result_of(new, *write, after)
        assert value_in(await result_of(new, read)) == after
