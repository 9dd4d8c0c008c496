"""A node exempts a released client's keyless calls from declarations, and no other calls."""

from uuid import uuid4

import pytest
from tests.support.compatibility.message_types import types_within

from raftq.protocol import commands
from raftq.protocol.commands import Enqueue, EnqueuePart, SetLimit, new_tasks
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
from raftq.protocol.wire.envelope import call_payload
from raftq.server import opt_outs
from raftq.server.opt_outs import add_opt_outs
from raftq.testing.memory.broker import MemoryBroker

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
    broker = MemoryBroker(start_at_ms=1_800_000_000_000)
    for command in executed:
        broker.execute(command)
    return broker._machine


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
    ("executed", "key_with_backlog"),
    [
        ([DECLARATION], UNLIMITED_KEY),
        ([SetLimit("export", KeyLimit(1))], None),
        ([DECLARATION, WithdrawLimit([EXPORT])], None),
    ],
)
def test_an_undeclared_limit_gives_no_key_to_a_large_backlog(
    executed, key_with_backlog, monkeypatch
):
    monkeypatch.setattr(opt_outs, "_UNDECLARED_BACKLOG_MAX", 2)
    assert key_after(machine_after(*executed), call_of()) == UNLIMITED_KEY
    backlog = Enqueue("q", [call_of(), NewTask(uuid4().bytes, b"", delay_ms=60_000)])
    assert key_after(machine_after(*executed, backlog), call_of()) == key_with_backlog


def test_a_spread_task_gets_no_key_that_would_move_it_to_the_home_group():
    spread = SpreadQueue(SpreadSettings("q", 0))
    assert key_after(machine_after(spread, SetLimit("export", KeyLimit(1))), call_of()) is None
    machine = machine_after(DECLARATION, spread)
    assert key_after(machine, call_of(task_id=in_group(bytes(16), 1))) is None
    assert key_after(machine, call_of(task_id=in_group(bytes(16), 0))) == UNLIMITED_KEY
