"""A call on any node is retried until its deadline, and never wrongly reported as not executed."""

import asyncio
from contextlib import suppress
from random import Random

import pytest
from tests.support.asyncs import in_virtual_time, turns, within
from tests.support.cycles import cyclic_garbage
from tests.support.fakes.fake_replica import FakeReplica
from tests.support.state_machine.machines import task_id

from raftq.protocol import limits
from raftq.protocol.calls import Call, ClusterCall, LeaseCall, QueueCall, TaskCall
from raftq.protocol.commands import (
    Ack,
    AckItem,
    Enqueue,
    Extend,
    ExtendItem,
    Fail,
    FailItem,
    Requeue,
    RequeueItem,
)
from raftq.protocol.errors import (
    CommitTimeout,
    Conflict,
    ConnectionLost,
    DiskFull,
    LeadershipLost,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    QueueFull,
    RaftqError,
    RateLimited,
    ShuttingDown,
    UnknownTask,
)
from raftq.protocol.fields import Consistency, TaskState
from raftq.protocol.options import NewTask
from raftq.protocol.replies import (
    ClusterStatus,
    Enqueued,
    EnqueuedTask,
    Leased,
    QueueStatus,
    Reply,
    Settled,
    TaskStatus,
)
from raftq.server.admission.reserve import Reserve
from raftq.server.retries import Retries
from raftq.server.service import Service

SOON = 5.0
SHORT = 0.1


def enqueue(*numbers: int, payload: bytes = b"p", queue: str = "q") -> Enqueue:
    return Enqueue(queue, [NewTask(task_id(number), payload) for number in numbers])


class Bench:
    """A service on a fake replica."""

    def __init__(self, is_leader: bool = True) -> None:
        self.replica = FakeReplica(is_leader)
        self.disk_is_full = self.memory_is_short = False
        self.status = ClusterStatus("c", "n1", None, 0, 0, 0, "0" * 16, [])
        self.service = Service(
            self.replica,
            lambda: self.status,
            Reserve(lambda: self.disk_is_full, lambda: self.memory_is_short),
            Random(1),
        )

    async def execute(self, call: Call, seconds: float = SOON) -> Reply:
        deadline = asyncio.get_running_loop().time() + seconds
        return await within(2 * SOON, self.service.execute(call, deadline))

    def answers(self, *answers: Reply | RaftqError) -> None:
        """Set the leader's responses to forwarded calls, in order. The last one repeats."""
        left = list(answers)

        async def forward(_call: Call, _deadline: float) -> Reply:
            answer = left.pop(0) if len(left) > 1 else left[0]
            if isinstance(answer, RaftqError):
                raise answer
            return answer

        self.replica.on_forward = forward


DONE = Enqueued([EnqueuedTask(task_id(1), TaskState.READY, True)])


# ---------------------------------------------------------------- the leader


@in_virtual_time
async def test_the_leader_executes_every_command_itself() -> None:
    bench = Bench()
    assert isinstance(await bench.execute(enqueue(1, 2, 3, 4)), Enqueued)
    leased = await bench.execute(LeaseCall(["q"], 4, 30_000, "w", "r"))
    assert isinstance(leased, Leased)
    first, second, third, fourth = (lease.token for lease in leased.leases)
    for call in (
        Ack([AckItem(first)]),
        Fail([FailItem(second, "no")]),
        Requeue([RequeueItem(third)]),
        Extend([ExtendItem(fourth, 60_000)]),
    ):
        settled = await bench.execute(call)
        assert isinstance(settled, Settled) and settled.items[0].state is not None
    assert bench.replica.forwarded == []
    assert bench.service.calls_running == 0


@in_virtual_time
async def test_a_rejected_command_raises_its_error() -> None:
    bench = Bench()
    await bench.execute(enqueue(1))
    with pytest.raises(Conflict):
        await bench.execute(enqueue(1, payload=b"other"))


@in_virtual_time
async def test_reads_are_confirmed_by_a_quorum_unless_they_may_be_stale() -> None:
    bench = Bench()
    await bench.execute(enqueue(1))
    assert isinstance(await bench.execute(TaskCall(task_id(1))), TaskStatus)
    assert isinstance(await bench.execute(QueueCall("q")), QueueStatus)
    assert bench.replica.barriers == 2
    await bench.execute(TaskCall(task_id(1), Consistency.STALE))
    await bench.execute(QueueCall("q", Consistency.STALE))
    assert await bench.execute(ClusterCall()) is bench.status
    assert bench.replica.barriers == 2


@in_virtual_time
async def test_an_unknown_task_is_an_error_of_its_own() -> None:
    bench = Bench()
    for consistency in Consistency:
        with pytest.raises(UnknownTask):
            await bench.execute(TaskCall(task_id(9), consistency))


@in_virtual_time
async def test_an_empty_lease_answer_is_confirmed_by_a_quorum() -> None:
    bench = Bench()
    leased = await bench.execute(LeaseCall(["q"], 1, 30_000, "w", "r"))
    assert leased == Leased([])
    assert bench.replica.barriers == 1
    bench.replica.barrier_error = NotLeader("deposed")
    with pytest.raises(NoLeader):
        await bench.execute(LeaseCall(["q"], 1, 30_000, "w", "r"), SHORT)


@in_virtual_time
async def test_a_read_by_a_leader_without_quorum_is_no_leader() -> None:
    bench = Bench()
    bench.replica.barrier_error = NoLeader("not confirmed")
    with pytest.raises(NoLeader):
        await bench.execute(QueueCall("q"), SHORT)


# ---------------------------------------------------------------- another node


@in_virtual_time
async def test_a_follower_forwards_everything_but_stale_reads_and_cluster() -> None:
    bench = Bench(is_leader=False)
    bench.answers(DONE)
    assert await bench.execute(enqueue(1)) == DONE
    assert bench.replica.forwarded == [enqueue(1)]
    with pytest.raises(UnknownTask):
        await bench.execute(TaskCall(task_id(1), Consistency.STALE))
    await bench.execute(QueueCall("q", Consistency.STALE))
    await bench.execute(ClusterCall())
    assert len(bench.replica.forwarded) == 1


@in_virtual_time
async def test_a_forwarded_call_is_executed_by_the_leader_and_not_forwarded_again() -> None:
    bench = Bench()
    deadline = asyncio.get_running_loop().time() + SOON
    assert isinstance(await bench.replica.handler(enqueue(1), deadline), Enqueued)
    bench.replica.lead(False)
    for call in (enqueue(2), QueueCall("q"), LeaseCall(["q"], 1, 30_000, "w", "r", 10)):
        if isinstance(call, QueueCall):
            bench.replica.barrier_error = NotLeader("deposed")
        with pytest.raises(NotLeader):
            await bench.replica.handler(call, deadline)
    assert bench.replica.forwarded == []


@in_virtual_time
async def test_a_call_is_retried_until_a_leader_responds() -> None:
    bench = Bench(is_leader=False)
    bench.answers(NoLeader("none"), NotLeader("not yet"), DONE)
    assert await bench.execute(enqueue(1)) == DONE
    assert len(bench.replica.forwarded) == 3


@in_virtual_time
async def test_a_node_that_becomes_leader_meanwhile_executes_the_call() -> None:
    bench = Bench(is_leader=False)
    waiting = asyncio.ensure_future(bench.execute(enqueue(1)))
    await turns()
    bench.replica.lead(True)
    assert isinstance(await within(SOON, waiting), Enqueued)


@in_virtual_time
async def test_a_retried_error_does_not_keep_its_call_alive() -> None:
    """Its traceback would reference the call through the frames until the next collection."""
    bench = Bench(is_leader=False)
    errors = [NoLeader("none"), LeadershipLost("lost")]
    bench.answers(*errors, DONE)
    await bench.execute(enqueue(1))
    assert [error.__traceback__ for error in errors] == [None, None]


@pytest.mark.parametrize("error", [NoLeader("none"), NotLeader("none")], ids=lambda e: e.code)
def test_nothing_happened_without_a_leader_until_the_deadline(error: RaftqError) -> None:
    @in_virtual_time
    async def body() -> None:
        bench = Bench(is_leader=False)
        bench.answers(error)
        with pytest.raises(NoLeader):
            await bench.execute(enqueue(1), SHORT)
        assert len(bench.replica.forwarded) > 1

    body()


@in_virtual_time
async def test_a_forwarded_poll_waits_only_for_what_is_left() -> None:
    bench = Bench(is_leader=False)
    bench.answers(NoLeader("none"), NoLeader("none"), Leased([]))
    await bench.execute(LeaseCall(["q"], 1, 30_000, "w", "r", 1_000))
    waits = [call.wait_ms for call in bench.replica.forwarded if isinstance(call, LeaseCall)]
    assert 1_000 >= waits[0] > waits[1] > waits[2]


# ---------------------------------------------------------------- unknown outcomes

LOST = [LeadershipLost("lost"), ConnectionLost("lost")]


@pytest.mark.parametrize("lost", LOST, ids=lambda error: error.code)
@pytest.mark.parametrize(
    "later",
    [
        NoLeader("none"),
        NotLeader("none"),
        QueueFull("full"),
        DiskFull("full"),
        RateLimited("much"),
        ShuttingDown("stop"),
    ],
    ids=lambda error: error.code,
)
def test_a_rejection_after_a_lost_request_leaves_the_outcome_unknown(
    lost: RaftqError, later: RaftqError
) -> None:
    @in_virtual_time
    async def body() -> None:
        bench = Bench(is_leader=False)
        bench.answers(lost, later)
        with pytest.raises(OutcomeUnknown):
            await bench.execute(enqueue(1), SHORT)

    body()


@in_virtual_time
async def test_an_earlier_lost_request_is_remembered() -> None:
    bench = Bench(is_leader=False)
    bench.answers(NoLeader("none"))
    deadline = asyncio.get_running_loop().time() + SHORT
    with pytest.raises(OutcomeUnknown):
        await bench.service.execute(enqueue(1), deadline, may_have_happened=True)


@in_virtual_time
async def test_a_successful_retry_resolves_a_lost_request() -> None:
    bench = Bench(is_leader=False)
    bench.answers(LeadershipLost("lost"), ConnectionLost("lost"), DONE)
    assert await bench.execute(enqueue(1)) == DONE


@in_virtual_time
async def test_a_definitive_error_resolves_an_unknown_outcome() -> None:
    bench = Bench(is_leader=False)
    bench.answers(LeadershipLost("lost"), Conflict("other payload"))
    with pytest.raises(Conflict):
        await bench.execute(enqueue(1))


@in_virtual_time
async def test_a_commit_timeout_is_unknown_and_not_retried() -> None:
    bench = Bench(is_leader=False)
    bench.answers(CommitTimeout("slow"))
    with pytest.raises(CommitTimeout):
        await bench.execute(enqueue(1))
    assert len(bench.replica.forwarded) == 1


@pytest.mark.parametrize("error", [*LOST, CommitTimeout("slow")], ids=lambda error: error.code)
def test_a_read_changes_nothing_so_its_outcome_is_never_unknown(error: RaftqError) -> None:
    @in_virtual_time
    async def body() -> None:
        bench = Bench(is_leader=False)
        bench.answers(error)
        for call in (TaskCall(task_id(1)), QueueCall("q")):
            with pytest.raises(NoLeader):
                await bench.execute(call, SHORT)

    body()


# ---------------------------------------------------------------- admission


async def _fills(bench: Bench, error: type[RaftqError]) -> None:
    with pytest.raises(error) as rejected:
        await bench.execute(enqueue(3))
    assert rejected.value.facts["retry_after_ms"] == limits.RETRY_AFTER_MS
    assert bench.replica.machine.task(task_id(3)) is None
    repeated = await bench.execute(enqueue(1))
    assert isinstance(repeated, Enqueued) and not repeated.tasks[0].created
    leased = await bench.execute(LeaseCall(["q"], 1, 30_000, "w", "r"))
    assert isinstance(leased, Leased)
    settled = await bench.execute(Ack([AckItem(leased.leases[0].token)]))
    assert isinstance(settled, Settled) and settled.items[0].state is TaskState.DONE


@in_virtual_time
async def test_one_task_too_many_is_rejected_while_acks_and_retries_pass(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "TASKS_LIVE_MAX", 2)
    bench = Bench()
    await bench.execute(enqueue(1, 2))
    await _fills(bench, QueueFull)
    assert isinstance(await bench.execute(enqueue(3)), Enqueued)


@in_virtual_time
async def test_a_batch_is_rejected_whole_even_if_a_part_would_fit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "TASKS_LIVE_MAX", 2)
    bench = Bench()
    with pytest.raises(QueueFull):
        await bench.execute(enqueue(1, 2, 3))
    assert bench.replica.machine.live_tasks == 0


@in_virtual_time
async def test_too_many_payload_bytes_are_rejected_while_acks_pass(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(limits, "PAYLOAD_BYTES_LIVE_MAX", 5)
    bench = Bench()
    await bench.execute(enqueue(1, payload=b"three bytes"))
    with pytest.raises(QueueFull):
        await bench.execute(enqueue(3))
    leased = await bench.execute(LeaseCall(["q"], 1, 30_000, "w", "r"))
    assert isinstance(leased, Leased)
    await bench.execute(Ack([AckItem(leased.leases[0].token)]))
    assert isinstance(await bench.execute(enqueue(3)), Enqueued)


@in_virtual_time
async def test_a_full_disk_rejects_enqueues_while_acks_and_retries_pass() -> None:
    bench = Bench()
    await bench.execute(enqueue(1))
    bench.disk_is_full = True
    await _fills(bench, DiskFull)


# ---------------------------------------------------------------- shutting down


@in_virtual_time
async def test_a_stopping_node_forwards_calls_until_its_deadline() -> None:
    bench = Bench(is_leader=False)
    bench.answers(NotLeader("taking over"), DONE)
    bench.service.shut_down(asyncio.get_running_loop().time() + SOON)
    assert bench.service.is_shutting_down
    assert await bench.execute(enqueue(1)) == DONE


@in_virtual_time
async def test_a_stopping_node_rejects_what_it_cannot_serve_by_its_deadline() -> None:
    bench = Bench(is_leader=False)
    bench.answers(NoLeader("none"))
    bench.service.shut_down(asyncio.get_running_loop().time() + SHORT)
    with pytest.raises(ShuttingDown):
        await bench.execute(enqueue(1))
    bench.answers(LeadershipLost("lost"))
    with pytest.raises(OutcomeUnknown):
        await bench.execute(enqueue(1))


@in_virtual_time
async def test_a_stopping_leader_ends_polls_with_nothing() -> None:
    bench = Bench()
    poll = asyncio.ensure_future(
        bench.execute(LeaseCall(["q"], 1, 30_000, "w", "r", 60_000), 2 * SOON)
    )
    await turns()
    bench.service.shut_down(asyncio.get_running_loop().time() + SOON)
    assert await within(1.0, poll) == Leased([])


@in_virtual_time
async def test_a_stopping_follower_polls_once_more_for_leases_just_granted() -> None:
    bench = Bench(is_leader=False)
    started = asyncio.Event()

    async def forward(call: Call, _deadline: float) -> Reply:
        assert isinstance(call, LeaseCall)
        if call.wait_ms:
            started.set()
            await asyncio.Event().wait()
        return Leased([], is_repeat=True)

    bench.replica.on_forward = forward
    poll = asyncio.ensure_future(
        bench.execute(LeaseCall(["q"], 1, 30_000, "w", "r", 60_000), 2 * SOON)
    )
    await within(SOON, started.wait())
    bench.service.shut_down(asyncio.get_running_loop().time() + SOON)
    assert await within(1.0, poll) == Leased([], is_repeat=True)
    first, last = bench.replica.forwarded
    assert isinstance(first, LeaseCall) and isinstance(last, LeaseCall)
    assert last.wait_ms == 0 and last.request_id == first.request_id


@in_virtual_time
async def test_a_poll_whose_caller_disconnects_is_cancelled_and_not_retried() -> None:
    bench = Bench(is_leader=False)
    cancelled = asyncio.Event()

    async def forward(_call: Call, _deadline: float) -> Reply:
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.set()
            raise
        raise AssertionError

    bench.replica.on_forward = forward
    poll = asyncio.ensure_future(
        bench.execute(LeaseCall(["q"], 1, 30_000, "w", "r", 60_000), 2 * SOON)
    )
    await turns()
    poll.cancel()
    with pytest.raises(asyncio.CancelledError):
        await poll
    assert cancelled.is_set()
    assert bench.service.calls_running == 0


@in_virtual_time
async def test_clients_are_notified_of_a_new_leader() -> None:
    bench = Bench()
    seen: list[object] = []

    def notify(*notification: object) -> None:
        seen.append(notification)

    bench.service.notify_clients = notify
    bench.replica.lead(False)
    bench.replica.lead(True)
    assert seen == [("leader", "n2", 2), ("leader", "n1", 3)]


@in_virtual_time
async def test_the_acknowledged_index_comes_from_a_confirmed_leader() -> None:
    bench = Bench()
    deadline = asyncio.get_running_loop().time() + SOON
    assert await bench.service.acknowledged_index(deadline) == bench.status.applied_index
    assert bench.replica.barriers == 1, "a deposed leader may lack what was acknowledged"
    bench.replica.barrier_error = NotLeader("deposed")
    with pytest.raises(NoLeader):
        await bench.service.acknowledged_index(asyncio.get_running_loop().time() + 0.05)


@in_virtual_time
async def test_a_follower_retries_until_a_leader_returns_the_acknowledged_index() -> None:
    bench = Bench()
    bench.replica.lead(False)
    leader_status = ClusterStatus("c", "n2", "n2", 7, 40, 40, "0" * 16, [])
    bench.answers(NoLeader("none"), ConnectionLost("gone"), leader_status)
    assert await bench.service.acknowledged_index(asyncio.get_running_loop().time() + SOON) == 40
    assert bench.replica.forwarded == [ClusterCall()] * 3


@in_virtual_time
async def test_a_leader_change_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    bench = Bench()
    with caplog.at_level("INFO", "raftq.server.service"):
        bench.replica.lead(False)
    (record,) = [each for each in caplog.records if each.message == "leader_changed"]
    assert (record.__dict__["leader"], record.__dict__["term"]) == ("n2", bench.replica.view().term)


@in_virtual_time
async def test_a_rejected_command_is_freed_without_a_garbage_collection() -> None:
    bench = Bench()
    bench.memory_is_short = True
    with cyclic_garbage() as garbage, suppress(RateLimited):
        bench.service.propose(enqueue(1), asyncio.get_running_loop().time() + 5)
    assert "RateLimited" not in garbage and not bench.replica.proposed


@pytest.mark.parametrize("error_class", [NoLeader, ConnectionLost])
@in_virtual_time
async def test_an_unanswered_call_is_freed_without_a_garbage_collection(error_class):
    async def attempt(_may_have_happened):
        raise error_class("no answer")

    with cyclic_garbage() as garbage, suppress(error_class):
        await Retries(Random(1)).until_answered(attempt, deadline=0, changes_something=True)
    assert error_class.__name__ not in garbage


@pytest.mark.parametrize("end", ["cancelled", "rejected"])
@pytest.mark.parametrize("is_leader", [False, True])
@in_virtual_time
async def test_a_long_poll_is_freed_without_a_garbage_collection(is_leader, end):
    def reject(*_arguments):
        raise RateLimited("too many proposals")

    async def forward(_call, _deadline):
        await asyncio.sleep(2)
        reject()

    bench = Bench(is_leader)
    bench.replica.on_forward, bench.replica.propose = forward, reject
    call = LeaseCall(["q"], 1, 30_000, "w", "r", 20_000)
    with cyclic_garbage() as garbage:
        deadline = asyncio.get_running_loop().time() + 30
        poll = asyncio.create_task(bench.service.execute(call, deadline))
        await asyncio.sleep(1)
        if end == "cancelled":
            poll.cancel()
        else:
            bench.replica.apply([enqueue(1)])
        await asyncio.sleep(2)
        assert poll.cancelled() or isinstance(poll.exception(), RateLimited)
        del poll
    assert not {"Task", "Future"} & {*garbage}


@in_virtual_time
async def test_a_memory_shortage_rejects_new_tasks_but_not_existing_ones() -> None:
    bench = Bench()
    await bench.execute(enqueue(1))
    bench.memory_is_short = True
    with pytest.raises(RateLimited, match="memory is nearly used up"):
        await bench.execute(enqueue(2))
    assert isinstance(await bench.execute(enqueue(1)), Enqueued)
