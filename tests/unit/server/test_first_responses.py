"""A retry never runs twice, and gets its first response while the leader rejects new work."""

import asyncio

import pytest
from tests.support.asyncs import in_virtual_time
from tests.support.state_machine.machines import Driver, entry, task_id
from tests.unit.server.test_service import Bench

from raftq.core.machine import Machine
from raftq.protocol import limits
from raftq.protocol.commands import Cancel, Enqueue, EnqueuePart, EnqueueParts, SetQuota
from raftq.protocol.errors import DiskFull, OutcomeUnknown, RateLimited, UnavailableError
from raftq.protocol.fields import OnConflict
from raftq.protocol.idempotency import IdempotencyKey, key_from_caller, released_key
from raftq.protocol.options import NewTask, Quota, TaskOptions
from raftq.protocol.replies import Enqueued
from raftq.protocol.topics import Bind, Publish
from raftq.protocol.values import AddToValue, SetValue
from raftq.protocol.wire.entries import EntryIdempotencyKey, encode_entry

KEY = key_from_caller(b"order-43")
ADD = AddToValue("seats", 1, 0)


def apply(driver, command, mark):
    marks = [EntryIdempotencyKey(0, mark.id, mark.age_ms, mark.is_caller_key)]
    return driver.machine.answer(driver.apply(command, marks=marks).replies[0])


def test_a_key_whose_response_was_evicted_does_not_run_again_until_it_expires(monkeypatch):
    monkeypatch.setattr(limits, "ANSWERS_KEPT_MAX", 1)
    driver = Driver()
    driver.pass_lease_ms(29_999)
    assert apply(driver, ADD, KEY).number == 1
    assert apply(driver, ADD, key_from_caller(b"fresh")).number == 2
    driver.pass_lease_ms(10 * limits.MINUTE_MS)
    before = driver.hashes()
    driver.machine = Machine.load(driver.machine.dump())
    assert driver.hashes() == before
    assert apply(driver, ADD, KEY).code == "outcome_unknown"
    assert apply(driver, ADD, key_from_caller(b"also fresh")).number == 3
    driver.pass_lease_ms(limits.MINUTE_MS)
    assert apply(driver, ADD, KEY).number == 4


def test_entries_of_version_5_record_no_keys():
    machine = Machine()
    machine.apply(encode_entry(5, 0, 0, [ADD], [EntryIdempotencyKey(0, KEY.id, 0, True)]), 1)
    assert not machine.stored_responses.used_keys


def test_too_many_keys_reject_only_new_keys_and_only_until_old_ones_expire(monkeypatch):
    monkeypatch.setattr(limits, "USED_KEYS_MAX", 1)
    driver, other = Driver(), key_from_caller(b"other")
    first = apply(driver, ADD, KEY)
    assert apply(driver, ADD, other).code == "rate_limited"
    assert apply(driver, ADD, KEY) == first
    assert apply(driver, ADD, IdempotencyKey(b"n" * 16)).number == 2
    driver.pass_lease_ms(limits.ANSWER_MEMORY_MS)
    assert apply(driver, ADD, other).number == 3


def test_a_key_that_met_a_quota_works_once_the_quota_allows_it():
    driver, enqueue = Driver(), Enqueue("q", [NewTask(task_id(2), b"")])
    driver.one(SetQuota(Quota(tasks_max=1)))
    driver.enqueue(1)
    assert apply(driver, enqueue, KEY).code == "queue_full"
    driver.one(Cancel([task_id(1)]))
    assert isinstance(apply(driver, enqueue, KEY), Enqueued)


def upgraded_bench():
    bench = Bench()
    bench.replica.machine.apply(entry(), 0)
    return bench


def execute(bench, command, mark=None):
    return bench.service.execute(command, asyncio.get_running_loop().time() + 5, mark)


def reject_new_work(bench, cause, monkeypatch):
    if cause == "backlog":
        bench.replica.propose_error = RateLimited("too many commands are waiting")
    elif cause.isupper():
        monkeypatch.setattr(limits, cause, 0)
    else:
        setattr(bench, cause, True)


CAUSES = ["disk_is_full", "memory_is_short", "backlog", "TASKS_LIVE_MAX", "PAYLOAD_BYTES_LIVE_MAX"]
ROUTES = [
    lambda task: Enqueue("q", [task]),
    lambda task: EnqueueParts([EnqueuePart("q", [task])]),
    lambda task: Publish("t", task),
]


@pytest.mark.parametrize("cause", CAUSES)
@pytest.mark.parametrize("route", ROUTES)
@in_virtual_time
async def test_a_retry_is_recognized_by_its_key_or_by_its_task_id(route, cause, monkeypatch):
    bench = upgraded_bench()
    await execute(bench, Bind("q", "t"))
    one, two = (route(NewTask(task_id(number), b"p")) for number in (1, 2))
    first = await execute(bench, one, KEY)
    reject_new_work(bench, cause, monkeypatch)
    # Over HTTP, each retry of a request without task ids gets new ids.
    assert await execute(bench, two, KEY) == first
    assert [each.id for each in (await execute(bench, one)).tasks] == [first.tasks[0].id]
    with pytest.raises(UnavailableError):
        await execute(bench, two, key_from_caller(b"fresh"))


@pytest.mark.parametrize("mark", [KEY, IdempotencyKey(b"n" * 16)])
@pytest.mark.parametrize("command", [ADD, SetValue("k", 0, bytes(2 * limits.MIB))])
@pytest.mark.parametrize("cause", CAUSES[:3])
@in_virtual_time
async def test_a_retried_value_gets_its_first_response(cause, command, mark, monkeypatch):
    bench = upgraded_bench()
    first = await execute(bench, command, mark)
    reject_new_work(bench, cause, monkeypatch)
    assert await execute(bench, command, mark) == first


@in_virtual_time
async def test_an_enqueue_that_resolved_to_the_holder_of_a_unique_key_can_be_retried():
    bench, options = upgraded_bench(), TaskOptions(unique_key="u", on_conflict=OnConflict.EXISTING)
    one, two = (Enqueue("q", [NewTask(task_id(n), b"", options=options)]) for n in (1, 2))
    await execute(bench, one)
    first = await execute(bench, two)
    bench.disk_is_full = True
    assert (await execute(bench, two)).tasks == first.tasks


@in_virtual_time
async def test_a_used_key_is_never_reported_as_not_executed(monkeypatch):
    monkeypatch.setattr(limits, "ANSWERS_KEPT_MAX", 0)
    bench = upgraded_bench()
    await execute(bench, ADD, KEY)
    bench.disk_is_full = True
    with pytest.raises(OutcomeUnknown):
        await execute(bench, ADD, KEY)
    with pytest.raises(DiskFull):
        await execute(bench, ADD, key_from_caller(b"fresh"))


@in_virtual_time
async def test_a_leader_applies_what_is_committed_before_it_rejects_a_key():
    bench = upgraded_bench()
    await execute(bench, Bind("q", "t"))
    bench.replica.is_holding = True
    first = bench.service.propose(ADD, 0, KEY)
    bench.disk_is_full = True
    retry = bench.service.propose(ADD, 0, KEY)
    bench.replica.commit()
    assert await retry == await first


@in_virtual_time
async def test_the_mark_of_a_released_client_is_not_taken_for_a_used_key():
    bench = upgraded_bench()
    await execute(bench, ADD, KEY)
    bench.disk_is_full = True
    with pytest.raises(DiskFull):
        await execute(bench, Enqueue("q", [NewTask(task_id(1), b"p")]), released_key(None))
