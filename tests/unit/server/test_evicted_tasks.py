"""What can happen between the lookup of a parent and the commit of its child."""

import asyncio
from types import SimpleNamespace

import pytest
from tests.support.asyncs import asynchronous, turns
from tests.support.cycles import cyclic_garbage
from tests.support.state_machine.machines import Driver, task_id

from raftq.protocol import limits
from raftq.protocol.commands import Ack, AckItem, Enqueue, EnqueuePart
from raftq.protocol.errors import Conflict, DiskFull, NotLeader, NotReady, UnknownTask
from raftq.protocol.history import Erase
from raftq.protocol.idempotency import IdempotencyKey, key_from_caller
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.replies import Rejected
from raftq.server.admission.evicted_tasks import EvictedTasks
from raftq.server.admission.first_responses import answer_retry

PARENT = task_id(1)
CHILD = Enqueue("c", [NewTask(task_id(2), b"", options=TaskOptions(depends_on=[PARENT]))])
KEY = key_from_caller(b"key")


class Leader:
    """A replica that commits at once, and a history that calls `during_lookup`."""

    def __init__(self, during_lookup=lambda leader: None):
        self.driver, self.term, self.during_lookup = Driver(), 1, during_lookup
        self.machine = self.driver.machine
        self.driver.run(1, result=b"result")
        self.history = {PARENT: self.machine.task(PARENT)}
        self.driver.forget()
        self.tasks = EvictedTasks(self, self, submit=self.propose, shortage=lambda: None)

    def view(self):
        return SimpleNamespace(term=self.term)

    async def between_entries(self):
        pass

    def propose(self, command, deadline, key=None):
        future, reply = asyncio.Future(), self.driver.one(command, key)
        if isinstance(reply, Rejected):
            future.set_exception(reply.error())
        else:
            future.set_result(reply)
        return future

    async def outcomes(self, ids):
        found = [self.history[each] for each in ids if each in self.history]
        self.during_lookup(self)
        yield found

    def send(self, command, key=KEY):
        return self.tasks.propose(command, asyncio.get_running_loop().time() + 30, key)


def unavailable(leader):
    raise NotReady("the history is unavailable")


@asynchronous
async def test_a_retry_gets_the_first_response_without_the_history():
    leader = Leader()
    first = await leader.send(CHILD)
    leader.during_lookup = unavailable
    assert first.tasks[0].created and await leader.send(CHILD) == first


@asynchronous
async def test_a_retry_gets_the_first_response_from_a_leader_that_rejects_new_work():
    def reject(command, deadline, key):
        return answer_retry(leader, command, deadline, key, DiskFull("the disk is full"))

    leader, key = Leader(), IdempotencyKey(bytes(16))
    await leader.send(CHILD, key)
    leader.tasks = EvictedTasks(leader, leader, submit=reject, shortage=lambda: None)
    assert (await leader.send(CHILD, key)).tasks[0].created


@asynchronous
async def test_a_duplicate_of_a_rejected_request_stays_rejected():
    leader = Leader()
    leader.history.clear()
    for _ in range(2):
        with pytest.raises(UnknownTask):
            await leader.send(CHILD)
        leader.driver.enqueue(1)


@asynchronous
async def test_a_parent_that_is_erased_during_its_lookup_does_not_come_back():
    leader = Leader(lambda each: each.send(Erase(PARENT), None))
    with pytest.raises(UnknownTask):
        await leader.send(CHILD)
    assert leader.machine.task(PARENT) is None


@asynchronous
async def test_a_lookup_of_an_earlier_term_is_not_used_and_the_retry_succeeds():
    leader = Leader(lambda each: setattr(each, "term", 2))
    with pytest.raises(NotLeader):
        await leader.send(CHILD)
    assert leader.machine.task(PARENT) is None
    assert (await leader.send(CHILD)).tasks[0].created


@asynchronous
async def test_a_parent_in_memory_is_not_evicted_while_another_is_looked_up(monkeypatch):
    def evict(leader):
        monkeypatch.setattr(limits, "RESULT_BYTES_KEPT_MAX", 0)
        leader.driver.apply()

    leader = Leader(evict)
    leader.driver.run(3, result=b"recent")
    child = NewTask(task_id(2), b"", options=TaskOptions(depends_on=[PARENT, task_id(3)]))
    assert (await leader.send(Enqueue("c", [child]))).tasks[0].created


@asynchronous
async def test_an_unavailable_history_delays_no_other_ack():
    leader = Leader(unavailable)
    leader.driver.enqueue(3, 4)
    first, second = (each.token for each in leader.driver.request("r", 2).leases)
    ack = Ack([AckItem(first, None, [EnqueuePart("c", CHILD.tasks)]), AckItem(second)])
    assert [x.error_code for x in (await leader.send(ack, None)).items] == ["not_ready", ""]


@asynchronous
async def test_a_cluster_with_an_older_member_explains_the_rejection(monkeypatch):
    leader = Leader()
    monkeypatch.setattr(type(leader.machine), "entry_version", 8)
    with pytest.raises(Conflict, match="upgrade"):
        await leader.send(CHILD)


@asynchronous
async def test_an_enqueue_with_parents_leaves_no_reference_cycle():
    leader = Leader()
    await leader.send(CHILD)
    with cyclic_garbage() as garbage:
        await leader.send(CHILD, None)
        await turns()
    assert "Future" not in garbage


@asynchronous
async def test_a_follow_up_whose_parent_older_members_cannot_recall_is_explained(monkeypatch):
    leader = Leader()
    leader.driver.enqueue(3, 4)
    first, second = (each.token for each in leader.driver.request("r", 2).leases)
    monkeypatch.setattr(type(leader.machine), "entry_version", 6)
    ack = Ack([AckItem(first, None, [EnqueuePart("c", CHILD.tasks)]), AckItem(second)])
    rejected, acked = (await leader.send(ack, None)).items
    assert (rejected.error_code, acked.error_code) == ("conflict", "")
    assert "finish the upgrade" in rejected.error_message
