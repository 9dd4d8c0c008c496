"""A full leader releases new results, and conditional writes still see them."""

import asyncio

import pytest
from tests.support.asyncs import in_virtual_time
from tests.support.fakes.poll_bench import Bench

from raftq.history.messages import HistoryStatus
from raftq.protocol import limits
from raftq.protocol.errors import Conflict, NotReady
from raftq.protocol.idempotency import key_from_caller
from raftq.protocol.values import AddToValue, DeleteValues, SetResult, SetValue, Value, ValueList
from raftq.protocol.versions import Since
from raftq.server.admission.result_release import ResultRelease
from raftq.server.history.link import HistoryUnavailable


class Leader(Bench):
    """Its history has every result as soon as it is written."""

    def __init__(self, is_full=True):
        super().__init__()
        self.values, self.stored = self.replica.machine.values, {}
        self.read_seconds, self.read_error, self.has_history = 0, None, True
        self.results = ResultRelease(
            self.replica, self, lambda: ["n1"], lambda: is_full, self.read, self.replica.propose
        )
        self.running = asyncio.create_task(self.results.run())

    async def ask(self, *_):
        if not self.has_history:
            raise HistoryUnavailable("it is switched off")
        self.status = HistoryStatus(through=self.replica.applied_index)

    async def read(self, call):
        found = [Value(key, self.stored[key]) for key in call.keys if key in self.stored]
        index = self.replica.applied_index
        await asyncio.sleep(self.read_seconds)
        if self.read_error:
            raise self.read_error
        return ValueList(found, 1, index)

    async def write(self, command, key=None):
        needs_lookup = self.results.needs_lookup(command)
        propose = self.results.propose_after_lookup if needs_lookup else self.replica.propose
        reply = await propose(command, self.loop.time() + 60, key)
        if kept := self.values.by_key.get(command.key):
            self.stored[command.key] = kept.value
        return reply

    async def release(self, name, value=b"1", key=None):
        """Write a result, and return whether it leaves memory within seconds."""
        assert (await self.write(SetResult(name, 0, value, if_absent=True), key)).is_changed
        await asyncio.sleep(3)
        return name not in self.values.by_key


@pytest.mark.parametrize("obstacle", ["", "not full", "old node", "no history", "full store"])
@in_virtual_time
async def test_only_a_full_and_upgraded_leader_releases_a_new_result(obstacle, monkeypatch):
    leader = Leader(is_full=obstacle != "not full")
    leader.has_history = obstacle != "no history"
    if obstacle == "old node":
        monkeypatch.setattr(Since, "EARLY_RESULT_RELEASE", Since.EARLY_RESULT_RELEASE + 1)
    if obstacle == "full store":
        monkeypatch.setattr(limits, "VALUES_KEPT_MAX", 1)
    assert await leader.release("k") == (not obstacle)
    assert leader.results.needs_lookup(SetResult("other", 0, b"", True)) == (not obstacle)


@pytest.mark.parametrize("kind", [SetResult, SetValue])
@in_virtual_time
async def test_a_conditional_write_sees_a_released_result_and_nothing_else(kind):
    leader = Leader()
    assert await leader.release("k")
    assert not (await leader.write(kind("k", 0, b"2", if_absent=True))).is_changed
    assert (await leader.write(kind("other", 0, b"2", if_absent=True))).is_changed
    assert (await leader.write(kind("k", 0, b"3"))).is_changed
    assert leader.stored == {"k": b"3", "other": b"2"}


@in_virtual_time
async def test_a_counter_continues_from_a_released_result():
    leader = Leader()
    assert await leader.release("number", b"40") and await leader.release("text", b"forty")
    replies = await asyncio.gather(*[leader.write(AddToValue("number", 1, 0)) for _ in range(2)])
    assert sorted(reply.number for reply in replies) == [41, 42]
    assert (await leader.write(AddToValue("new", 1, 0))).number == 1
    with pytest.raises(Conflict):
        await leader.write(AddToValue("text", 1, 0))


@pytest.mark.parametrize("read_error", [None, NotReady("the history cannot be read")])
@in_virtual_time
async def test_a_retry_that_finds_its_own_result_gets_its_first_response(read_error):
    leader, key = Leader(), key_from_caller(b"first")
    assert await leader.release("k", key=key)
    leader.read_error = read_error
    assert (await leader.write(SetResult("k", 0, b"1", if_absent=True), key)).is_changed


@in_virtual_time
async def test_a_result_that_a_slow_lookup_has_missed_stays_in_memory_until_it_ends():
    leader = Leader()
    assert await leader.release("earlier")
    leader.read_seconds = 5
    slow = asyncio.create_task(leader.write(SetResult("k", 0, b"slow", if_absent=True)))
    await asyncio.sleep(1)
    await leader.write(SetResult("k", 0, b"fast"))
    assert not (await slow).is_changed
    await asyncio.sleep(1)
    assert "k" not in leader.values.by_key


@in_virtual_time
async def test_without_a_readable_history_a_write_waits_for_at_most_two_minutes():
    leader, lock = Leader(), SetValue("lock", 0, b"", if_absent=True)
    assert await leader.release("k")
    leader.read_error = NotReady("the history cannot be read")
    with pytest.raises(NotReady):
        await leader.write(lock)
    leader.replica.wall_ms += limits.RESULT_VALUE_MS_IN_MEMORY
    leader.apply(DeleteValues(["absent"]))  # The state machine's time advances only with an entry.
    assert (await leader.write(lock)).is_changed
