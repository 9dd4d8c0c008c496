"""A worker with many free slots reserves some for a long poll on each group with recent tasks."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from uuid import uuid4

import pytest
from tests.support.asyncs import asynchronous

from raftq.client.async_client import AsyncClient
from raftq.client.consuming import group_leases
from raftq.client.consuming.group_leases import Demand, GroupLeases
from raftq.client.consuming.leases import HeldLease, HeldLeases, LeaseTerms
from raftq.protocol.errors import InternalError
from raftq.protocol.placement import first_token

SLOTS = 12
TURN_SECONDS = 5.0


@dataclass
class Call:
    count: int
    reply: asyncio.Future

    def grant(self, *tokens):
        self.reply.set_result([SimpleNamespace(token=each) for each in tokens])


class Group:
    """A group that always may have tasks, and whose lease calls the test answers."""

    def __init__(self):
        self.calls = asyncio.Queue()

    async def watch(self, queues, **options):
        pass

    def new_id(self):
        return uuid4().bytes

    async def lease(self, queues, *, count, **options):
        call = Call(count, asyncio.get_running_loop().create_future())
        self.calls.put_nowait(call)
        return await call.reply


class Installation:
    def __init__(self):
        self.groups = [Group(), Group()]
        self.requeued = []
        terms = LeaseTerms("worker", 30.0, False, lambda: 0.0)
        self.leases = GroupLeases(self, terms, wanted_sources=lambda: {0: ["q"], 1: ["q"]})

    def group(self, number):
        return self.groups[number]

    async def requeue_many(self, items):
        await asyncio.sleep(0)
        self.requeued += [each.token for each in items]

    async def tokens(self, slots=SLOTS):
        return [each.token for each in await self.leases.lease(Demand(slots, 0, True, 0))]


@pytest.fixture(autouse=True)
def no_time_limits(monkeypatch):
    monkeypatch.setattr(group_leases, "TURN_SECONDS", TURN_SECONDS)
    monkeypatch.setattr(group_leases, "_HANDOVER_SECONDS", 60.0)


@asynccontextmanager
async def polling():
    """Lease one task from each group, and yield the next request with both of its calls."""
    world = Installation()
    async with asyncio.timeout(20):
        for group in world.groups:
            request = asyncio.create_task(world.tokens())
            (await group.calls.get()).grant(0)
            await request
        request = asyncio.create_task(world.tokens())
        yield world, request, [await group.calls.get() for group in world.groups]
        await world.leases.close()


@asynchronous
async def test_tasks_from_two_groups_at_once_are_both_delivered():
    async with polling() as (world, request, calls):
        calls[0].grant(1)
        calls[1].grant(2)
        assert await request + await world.tokens(SLOTS - 1) == [1, 2]
    assert world.requeued == []


@asynchronous
async def test_a_backlog_is_leased_only_for_the_slots_that_are_not_reserved():
    async with polling() as (world, request, calls):
        calls[0].grant(*range(calls[0].count))
        free = SLOTS - len(await request)
        request = asyncio.create_task(world.tokens(free))
        turn = await world.groups[0].calls.get()
        assert turn.count + calls[1].count == free
        turn.grant(1)
        await request


@asynchronous
async def test_a_batch_is_leased_whole_after_one_that_was_not_full():
    world, counts = Installation(), []
    async with asyncio.timeout(20):
        for group in 2 * world.groups:
            request = asyncio.create_task(world.leases.lease(Demand(SLOTS, 0, True, 200)))
            call = await group.calls.get()
            counts.append(call.count)
            call.grant(0)
            await request
        await world.leases.close()
    assert counts == [SLOTS] * 4


@asynchronous
async def test_closing_requeues_leases_that_wait_for_the_next_request():
    async with polling() as (world, request, calls):
        calls[0].grant(1)
        calls[1].grant(2)
        await request
    assert world.requeued == [2]


@asynchronous
async def test_a_silent_group_loses_its_reserved_slots(monkeypatch):
    async with polling() as (world, request, calls):
        loop = asyncio.get_running_loop()
        monkeypatch.setattr(loop, "time", lambda real=loop.time: real() + 2 * TURN_SECONDS)
        calls[0].grant(*range(calls[0].count))
        await request
        request = asyncio.create_task(world.tokens())
        turn = await world.groups[0].calls.get()
        assert turn.count == SLOTS
        turn.grant(1)
        await request


@asynchronous
async def test_an_internal_error_of_one_group_is_retried_as_with_a_single_group(monkeypatch):
    monkeypatch.setattr(group_leases, "_RETRY_SECONDS", 0.0)
    async with polling() as (world, request, calls):
        calls[1].reply.set_exception(InternalError("a bug"))
        retry = asyncio.create_task(world.groups[1].calls.get())
        await asyncio.wait([retry, request], return_when=asyncio.FIRST_COMPLETED)
        assert not request.done(), request.exception()
        retry.result().grant(1)
        assert await request == [1]


@asynchronous
async def test_the_client_of_one_group_is_not_an_uninitialized_subclass():
    class Subclass(AsyncClient):
        pass

    async with Subclass("127.0.0.1:1") as client:
        assert type(client.group(1)) is AsyncClient


@asynchronous
async def test_progress_does_not_wait_for_a_group_that_is_down():
    home, extra, sent = 1, first_token(1) + 1, asyncio.Queue()

    async def extend_many(items, timeout):
        sent.put_nowait([each.token for each in items])
        if items[0].token == home:
            await asyncio.Event().wait()
        return [SimpleNamespace(error_code="")]

    client = SimpleNamespace(extend_many=extend_many)
    leases = HeldLeases(client, 3_600.0, clock=lambda: 0.0, on_lost=lambda held, code: None)
    extending = asyncio.create_task(leases.keep_alive())
    async with asyncio.timeout(20):
        for token in (home, extra):
            leases.add(HeldLease(token), 0.0)
            leases.report_progress(token, b"half")
            assert await sent.get() == [token]
    extending.cancel()
    await asyncio.wait([extending])
