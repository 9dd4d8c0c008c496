"""A released client's keyless calls are exempt from declarations, and no other calls are."""

from uuid import uuid4

import msgspec
import pytest
from tests.support.compatibility.message_types import types_within
from tests.support.state_machine.machines import Driver

from raftq.core.commands.released_clients import with_opt_outs
from raftq.protocol import commands
from raftq.protocol.commands import Enqueue, EnqueuePart, SetLimit, new_tasks
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.groups import SpreadQueue, SpreadSettings
from raftq.protocol.operations import OPERATIONS
from raftq.protocol.options import KeyLimit, NewTask, TaskOptions
from raftq.protocol.placement import in_group
from raftq.protocol.task_limits import (
    NO_LIMIT,
    UNLIMITED_KEY,
    DeclareLimit,
    LimitedTask,
    WithdrawLimit,
)
from raftq.protocol.topics import Bind
from raftq.protocol.versions import ENTRY_VERSION, Since
from raftq.protocol.wire.entries import (
    Entry,
    EntryIdempotencyKey,
    decode_entry,
    encode_entry,
    entry_version,
)
from raftq.protocol.wire.envelope import call_payload

EXPORT = LimitedTask("q", "export")
DECLARATION = DeclareLimit("api", KeyLimit(1), NO_LIMIT, [EXPORT])
ROUTES = {
    "enqueue": lambda parts: Enqueue(parts[0].queue, parts[0].tasks),
    "enqueue_parts": commands.EnqueueParts,
    "enqueue_follow_ups": commands.EnqueueFollowUps,
    "ack": lambda parts: commands.Ack([commands.AckItem(1), commands.AckItem(2, None, parts)]),
    "background_ack": lambda parts: commands.BackgroundAck([commands.AckItem(1, None, parts)]),
    "checkpoint": lambda parts: commands.Checkpoint(1, "step", b"", parts),
    "record_step": lambda parts: commands.RecordStep(1, "step", b"", parts, 1),
    "timed_step": lambda parts: commands.TimedStep(1, "step", b"", parts, 1),
    "end_runs": lambda parts: commands.EndRuns(
        [commands.CancelledItem(1), commands.AgainItem(2, b"", follow_ups=parts)]
    ),
    "signal_with_start": lambda parts: commands.SignalWithStart(parts, "go", b""),
    "keyed_signal_with_start": lambda parts: commands.KeyedSignalWithStart(parts, "go", b"", "k"),
}


def call_of(function="export", task_id=None, **options):
    task_id = task_id or uuid4().bytes
    given = TaskOptions(**options) if options else None
    return NewTask(task_id, call_payload(function, [], {}), options=given)


def machine_after(*executed):
    driver = Driver()
    driver.apply(*executed)
    return driver.machine


def add_opt_outs(command, machine):
    entry = Entry(ENTRY_VERSION, 0, 0, [command, command], released_places=[1])
    current, released = with_opt_outs(machine._table, entry).commands
    assert current is command
    return released


def key_after(machine, task, queue="q"):
    (task,) = add_opt_outs(Enqueue(queue, [task]), machine).tasks
    return task.options and task.options.limit_key


def test_the_routes_are_all_operations_that_carry_new_tasks():
    def has_new_task(call):
        return any(getattr(x, "cls", None) is NewTask for x in types_within(call).values())

    publishes = {"publish", "publish_follow_up", "overriding_publish"}  # Bindings have their keys.
    assert {row.name for row in OPERATIONS if has_new_task(row.call)} == {*ROUTES, *publishes}


@pytest.mark.parametrize("route", ROUTES)
def test_a_keyless_call_opts_out_on_every_route(route):
    call = ROUTES[route]([EnqueuePart("q", [call_of(fair_key="acme")])])
    changed = add_opt_outs(call, machine_after(DECLARATION))
    assert type(changed) is type(call)
    assert [task.options for task in new_tasks(changed)] == [
        TaskOptions(fair_key="acme", limit_key=UNLIMITED_KEY)
    ]
    assert add_opt_outs(call, machine_after()) is call


def test_only_keyless_calls_with_the_declared_name_and_queue_opt_out():
    machine = machine_after(DECLARATION)
    assert key_after(machine, call_of("other", name="export")) == UNLIMITED_KEY
    assert key_after(machine, call_of(limit_key="own")) == "own"
    assert key_after(machine, call_of(name="other")) is None
    assert key_after(machine, call_of("other")) is None
    assert key_after(machine, call_of(), "elsewhere") is None
    assert key_after(machine, NewTask(uuid4().bytes, b"bytes")) is None


@pytest.mark.parametrize(
    "executed", [[SetLimit("export", KeyLimit(1))], [DECLARATION, SetLimit("api", NO_LIMIT)]]
)
def test_a_call_gets_no_key_without_a_declaration(executed):
    assert key_after(machine_after(*executed), call_of()) is None


def test_renewing_a_withdrawn_declaration_binds_no_call_that_was_made_meanwhile():
    driver = Driver()
    driver.apply(DECLARATION, WithdrawLimit([EXPORT]))
    driver.apply(Enqueue("q", [call_of() for _ in range(3)]), released=[0])
    driver.one(DECLARATION)
    assert len(driver.lease_numbers(10)) == 3


@pytest.mark.parametrize("is_same_entry", [False, True])
@pytest.mark.parametrize("is_new_limit", [False, True])
@pytest.mark.parametrize(("is_released", "started"), [(True, 3), (False, 1)])
def test_calls_right_after_the_first_declaration(is_same_entry, is_new_limit, is_released, started):
    driver, calls = Driver(), Enqueue("q", [call_of() for _ in range(3)])
    if not is_new_limit:
        driver.one(SetLimit("api", KeyLimit(1)))
    if not is_same_entry:
        driver.one(DECLARATION)
    entry = [DECLARATION, calls] if is_same_entry else [calls]
    driver.apply(*entry, released=[len(entry) - 1] if is_released else [])
    assert len(driver.lease_numbers(10)) == started


def test_a_new_limit_binds_the_calls_before_it_in_its_entry():
    driver = Driver()
    driver.apply(Enqueue("q", [call_of() for _ in range(3)]), DECLARATION, released=[0])
    assert len(driver.lease_numbers(10)) == 1


def test_a_binding_opts_out_unless_it_is_only_repeated():
    bind = Bind("q", "orders.*", options=TaskOptions(name="export"))
    assert add_opt_outs(bind, machine_after(DECLARATION)).options.limit_key == UNLIMITED_KEY
    assert add_opt_outs(bind, machine_after(DECLARATION, bind)) == bind
    assert add_opt_outs(bind, machine_after()) == bind


def test_only_entries_of_version_12_list_released_clients():
    older = Since.TENANT_LIMITS - 1
    assert encode_entry(older, 0, 0, [], released_places=[0]) == encode_entry(older, 0, 0, [])
    with pytest.raises(InvalidRequest, match="released clients"):  # Older nodes reject it too.
        decode_entry(msgspec.msgpack.encode([older, 0, 0, [], [], [0]]))
    raw = encode_entry(Since.TENANT_LIMITS, 0, 0, [], released_places=[0])
    assert (entry_version(raw), decode_entry(raw).released_places) == (Since.TENANT_LIMITS, [0])


@pytest.mark.parametrize("version", [Since.TENANT_LIMITS - 1, Since.TENANT_LIMITS])
def test_an_entry_omits_a_key_that_only_marks_a_released_client(version):
    keys = [EntryIdempotencyKey(0, b""), EntryIdempotencyKey(1, bytes(16))]
    raw = encode_entry(version, 0, 0, [DECLARATION, DECLARATION], keys, [0, 1])
    assert decode_entry(raw).idempotency_keys == keys[1:]


def test_a_spread_task_gets_no_key_that_would_move_it_to_the_home_group():
    spread = SpreadQueue(SpreadSettings("q", 0))
    machine = machine_after(DECLARATION, spread)
    assert key_after(machine, call_of(task_id=in_group(bytes(16), 1))) is None
    assert key_after(machine, call_of(task_id=in_group(bytes(16), 0))) == UNLIMITED_KEY
