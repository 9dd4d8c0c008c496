"""The delivery of events to subscribers, and its bounds."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import pytest
from tests.support.asyncs import in_virtual_time, turns, within
from tests.support.cycles import cyclic_garbage
from tests.support.fakes.applied import DONE, LEASED, READY, applied, numbered
from tests.support.fakes.fake_replica import FakeReplica

from raftq.core.state.effects import Applied
from raftq.protocol import limits
from raftq.protocol.auth.grants import parse_grant
from raftq.protocol.errors import (
    EventsLost,
    Forbidden,
    NoLeader,
    NotReady,
    RaftqError,
    RateLimited,
    ShuttingDown,
)
from raftq.protocol.events import Position, TaskEvent
from raftq.server.events import hub as hub_module
from raftq.server.events.hub import EventBatch, EventHub, EventSubscriber
from raftq.server.events.recent_events import EventFilter

SECONDS = 5.0
START = Position(0)


def nothing(_deadline: float) -> Awaitable[int]:
    raise AssertionError("the acknowledged index should not be requested")


class Bench:
    """A hub on a replica whose entries the test supplies."""

    def __init__(self, now: Callable[[float], Awaitable[int]] = nothing) -> None:
        self.replica = FakeReplica()
        self.hub = EventHub(self.replica, now)
        self.index = 0

    def entry(self, *numbers: int, queue: str = "q") -> Applied:
        """Apply an entry that made tasks ready."""
        self.index += 1
        made = applied(self.index, (READY, queue, numbered(*numbers)))
        self.hub.on_applied(made)
        return made

    async def subscribe(
        self,
        position: Position | None = START,
        event_filter: EventFilter | None = None,
    ) -> EventSubscriber:
        loop = asyncio.get_running_loop()
        return await self.hub.subscribe(
            event_filter or EventFilter(), position, loop.time() + SECONDS
        )


async def events_of(subscription: EventSubscriber, count: int) -> list[TaskEvent]:
    """Return the next `count` events, from any number of batches."""
    found: list[TaskEvent] = []
    while len(found) < count:
        batch = await within(SECONDS, subscription.next())
        assert len(batch.events) <= limits.EVENTS_PER_BATCH_MAX
        found += batch.events
    assert len(found) == count
    return found


@in_virtual_time
async def test_a_subscriber_gets_each_event_once_in_order() -> None:
    bench = Bench()
    subscription = await bench.subscribe()
    received: list[int] = []
    for number in range(30):
        bench.entry(number, number + 100)
        if number % 7 == 0:
            received += [each.index for each in (await within(SECONDS, subscription.next())).events]
    received += [each.index for each in await events_of(subscription, 60 - len(received))]
    assert received == [index for index in range(1, 31) for _ in "ab"]


@in_virtual_time
async def test_an_entry_without_subscribers_is_only_buffered() -> None:
    bench = Bench()
    made = bench.entry(1)
    assert bench.hub._round is None and bench.hub._check_timer is None  # pyright: ignore[reportPrivateUsage]
    assert bench.hub.ring.entry(0)[2] is made.events, "the machine's own list is kept"


@in_virtual_time
async def test_a_new_subscription_starts_after_every_acknowledged_write() -> None:
    async def acknowledged(_deadline: float) -> int:
        return 3

    bench = Bench(acknowledged)
    bench.entry(1)
    subscription = await bench.subscribe(None)
    assert subscription.position == Position(3), "a lagging node delivers no old events"
    for number in range(4):
        bench.entry(number)
    assert [each.index for each in await events_of(subscription, 2)] == [4, 5]


@in_virtual_time
async def test_subscribing_without_a_position_needs_a_leader() -> None:
    async def unknown(_deadline: float) -> int:
        raise NoLeader("none")

    bench = Bench(unknown)
    with pytest.raises(NoLeader):
        await bench.subscribe(None)
    assert len(bench.hub.subscriptions) == 0


@in_virtual_time
async def test_an_idle_subscriber_gets_its_position(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hub_module, "_HEARTBEAT_SECONDS", 0.01)
    bench = Bench()
    subscription = await bench.subscribe(event_filter=EventFilter(queue="other"))
    bench.entry(1)
    bench.entry(2)
    while (batch := await within(SECONDS, subscription.next())).position != Position(2):
        assert batch.events == []


@in_virtual_time
async def test_an_event_that_coincides_with_a_heartbeat_is_in_the_next_batch() -> None:
    bench = Bench()
    subscription = await bench.subscribe()
    waiting = asyncio.ensure_future(subscription.next())
    await turns()
    subscription.deliver([])
    bench.entry(1)
    bench.hub._run_round()  # pyright: ignore[reportPrivateUsage]  # In the same turn of the loop.
    assert await waiting == EventBatch([], Position(0))
    assert [each.index for each in await events_of(subscription, 1)] == [1]


@in_virtual_time
async def test_a_slow_subscriber_is_disconnected_and_nothing_is_buffered_for_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bench = Bench()
    monkeypatch.setattr(bench.hub.ring, "_kept_max", 5)
    slow, quick = await bench.subscribe(), await bench.subscribe()
    for number in range(6):
        bench.entry(number)
        await events_of(quick, 1)
    with pytest.raises(EventsLost) as lost:
        await within(SECONDS, slow.next())
    assert lost.value.facts == {"oldest_index": 2}
    assert bench.hub.cut_off_total == 1
    with pytest.raises(EventsLost):
        await slow.next()


@in_virtual_time
async def test_a_slow_subscriber_is_freed_without_a_garbage_collection(monkeypatch):
    bench = Bench()
    monkeypatch.setattr(bench.hub.ring, "_kept_max", 5)
    with cyclic_garbage() as garbage:
        slow = await bench.subscribe()
        for number in range(6):
            bench.entry(number)
        with suppress(EventsLost):
            await slow.next()
        slow.close()
        del slow
        await asyncio.sleep(0)
    assert bench.hub.cut_off_total == 1 and "EventSubscriber" not in garbage


@in_virtual_time
async def test_subscribing_at_an_evicted_position_is_rejected() -> None:
    bench = Bench()
    bench.replica.base_index = 10
    bench.index = 10
    bench.entry(1)
    with pytest.raises(EventsLost):
        await bench.subscribe(Position(9))
    assert len(bench.hub.subscriptions) == 0 and bench.hub.cut_off_total == 1
    assert len(await events_of(await bench.subscribe(Position(10)), 1)) == 1


@in_virtual_time
async def test_a_snapshot_ends_the_subscriptions_in_which_it_leaves_a_gap() -> None:
    bench = Bench()
    bench.entry(1)
    behind, ahead = await bench.subscribe(), await bench.subscribe(Position(20))
    await events_of(behind, 1)
    bench.replica.base_index = bench.index = 20
    bench.entry(2)
    with pytest.raises(EventsLost):
        await within(SECONDS, behind.next())
    assert [each.index for each in await events_of(ahead, 1)] == [21]


@in_virtual_time
async def test_busy_subscribers_do_not_starve_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hub_module, "_EVENTS_PER_ROUND", 4)
    monkeypatch.setattr(hub_module, "_ROUND_SECONDS", 0.001)
    bench = Bench()
    for _ in range(20):
        bench.entry(*range(10))
    got = {await bench.subscribe(): 0 for _ in range(6)}
    when_one_was_done: list[int] = []

    async def read(subscription: EventSubscriber) -> None:
        while got[subscription] < 200:
            batch = await subscription.next()
            assert len(batch.events) <= 4
            got[subscription] += len(batch.events)
        when_one_was_done.append(min(got.values()))

    async with asyncio.TaskGroup() as group, asyncio.timeout(SECONDS):
        for subscription in got:
            group.create_task(read(subscription))
    assert when_one_was_done[0] >= 190, "none was served before another"


@in_virtual_time
async def test_scanning_for_rare_events_is_bounded_per_round(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hub_module, "_STEPS_PER_ROUND", 3)
    monkeypatch.setattr(hub_module, "_ROUND_SECONDS", 0.001)
    bench = Bench()
    subscription = await bench.subscribe(event_filter=EventFilter(queue="rare"))
    for number in range(10):
        bench.entry(number)
    bench.entry(99, queue="rare")
    waiting = asyncio.ensure_future(subscription.next())
    await turns()
    bench.hub._run_round()  # pyright: ignore[reportPrivateUsage]
    assert not waiting.done() and subscription.position < Position(10)
    assert [each.index for each in (await within(SECONDS, waiting)).events] == [11]


@in_virtual_time
async def test_subscriptions_are_bounded_in_number(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SUBSCRIPTIONS_MAX", 2)
    bench = Bench()
    first = await bench.subscribe()
    await bench.subscribe()
    with pytest.raises(RateLimited):
        await bench.subscribe()
    first.close()
    first.close()
    await bench.subscribe()
    assert len(bench.hub.subscriptions) == 2


@in_virtual_time
async def test_pending_subscriptions_count_toward_the_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "SUBSCRIPTIONS_MAX", 1)
    leader = asyncio.get_running_loop().create_future()
    bench = Bench(lambda _: leader)
    first = asyncio.ensure_future(bench.subscribe(None))
    await turns()
    with pytest.raises(RateLimited):
        await bench.subscribe()
    leader.set_result(0)
    assert (await first).position == Position(0)


async def ended_with(subscription: EventSubscriber, kind: type[RaftqError]) -> bool:
    with pytest.raises(kind):
        await within(SECONDS, subscription.next())
    return True


@in_virtual_time
async def test_an_unready_node_sends_its_subscribers_elsewhere(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hub_module, "_CHECK_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(hub_module, "_UNREADY_SECONDS", 0.1)
    bench = Bench()
    subscription = await bench.subscribe()
    bench.replica.not_ready_reason = "no leader"
    waiting = asyncio.ensure_future(subscription.next())
    await asyncio.wait({waiting}, timeout=0.05)
    assert not waiting.done(), "an election is no reason"
    bench.replica.not_ready_reason = None
    await asyncio.wait({waiting}, timeout=0.1)
    assert not waiting.done()
    bench.replica.not_ready_reason = "no leader"
    with pytest.raises(NotReady):
        await within(SECONDS, waiting)


@in_virtual_time
async def test_a_revoked_subscriber_gets_no_more_events() -> None:
    bench = Bench()
    revoked = parse_grant(f"revoked:{'0' * 64}")
    subscription = await bench.subscribe(event_filter=EventFilter(grant=revoked))
    other = await bench.subscribe()
    bench.hub.end_revoked(lambda _: True)
    bench.entry(1)
    await events_of(subscription, 1)
    bench.hub.end_revoked(lambda grant: grant != revoked)
    bench.entry(2)
    assert await ended_with(subscription, Forbidden)
    assert len(await events_of(other, 2)) == 2


@in_virtual_time
async def test_a_stopping_node_ends_subscriptions_and_rejects_new_ones() -> None:
    bench = Bench()
    subscription = await bench.subscribe()
    waiting = asyncio.ensure_future(subscription.next())
    await turns()
    bench.hub.close(ShuttingDown("stops"))
    with pytest.raises(ShuttingDown):
        await waiting
    with pytest.raises(ShuttingDown):
        await bench.subscribe()
    await bench.hub.stop()


@in_virtual_time
async def test_stopping_the_hub_waits_for_its_tasks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hub_module, "_LINGER_SECONDS", 0.01)
    bench = Bench()
    subscription = await bench.subscribe()
    output: list[str] = []

    async def polite() -> None:
        try:
            await subscription.next()
        except ShuttingDown:
            output.append("goodbye")

    async def deaf() -> None:
        await asyncio.Event().wait()

    pushers = [bench.hub.push(polite()), bench.hub.push(deaf())]
    await turns()
    await bench.hub.stop()
    assert output == ["goodbye"] and all(each.done() for each in pushers)


@in_virtual_time
async def test_a_bug_in_a_push_task_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()

    async def broken() -> None:
        raise ZeroDivisionError

    await asyncio.wait({bench.hub.push(broken())})
    await turns()
    assert [each.message for each in caplog.records] == ["event_push_failed"]


@in_virtual_time
async def test_events_of_all_states_are_delivered() -> None:
    bench = Bench()
    subscription = await bench.subscribe(event_filter=EventFilter(states=frozenset({DONE})))
    bench.hub.on_applied(
        applied(1, (READY, "q", numbered(1)), (LEASED, "q", numbered(1)), (DONE, "q", numbered(1)))
    )
    (event,) = await events_of(subscription, 1)
    assert (event.number, event.state, event.at_ms) == (2, DONE, 1_000)
