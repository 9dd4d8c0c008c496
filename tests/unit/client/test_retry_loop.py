"""The retry loop: the same ids in every attempt, one deadline, and an accurate final error."""

from collections.abc import Sequence
from functools import partial

import pytest
from tests.support.asyncs import now
from tests.support.fakes.fake_node import (
    Break,
    FakeCluster,
    Script,
    Silent,
    enqueued_ids,
    run,
    slowly,
)

from raftq.cli.output import exit_code
from raftq.client import AsyncClient
from raftq.protocol.calls import LeaseCall
from raftq.protocol.errors import (
    Conflict,
    ConnectionLost,
    DiskFull,
    Forbidden,
    InternalError,
    InvalidRequest,
    LeadershipLost,
    LeaseLost,
    NoLeader,
    NotLeader,
    NotReady,
    OutcomeUnknown,
    QueueFull,
    RaftqError,
    RateLimited,
    ShuttingDown,
    UnknownMethod,
    UnknownTask,
    UnsupportedVersion,
)

REJECTIONS: Sequence[RaftqError] = (
    NotLeader("no", leader=None),
    NoLeader("no"),
    NotReady("no"),
    ShuttingDown("no"),
    RateLimited("no", retry_after_ms=1),
    QueueFull("no", retry_after_ms=1),
    DiskFull("no", retry_after_ms=1),
)


@pytest.mark.parametrize("rejection", REJECTIONS, ids=lambda error: error.code)
def test_unavailable_call_is_retried_with_the_same_id(rejection: RaftqError) -> None:
    async def main() -> None:
        async with FakeCluster() as cluster, AsyncClient(cluster["n1"].address) as client:
            for node in cluster.nodes:
                node.script.append(rejection)
            task = await client.enqueue("q", b"x")
            assert task.created
            tried = enqueued_ids(cluster)
            assert len(tried) > 1
            assert set(tried) == {task.id}

    run(main)


@pytest.mark.parametrize("step", [Break(), LeadershipLost("?"), ConnectionLost("?")])
def test_call_with_unknown_outcome_is_retried_with_the_same_id(step: Script) -> None:
    async def main() -> None:
        async with FakeCluster() as cluster, AsyncClient(cluster["n1"].address) as client:
            cluster["n1"].script.append(step)
            task = await client.enqueue("q", b"x")
            assert enqueued_ids(cluster) == [task.id, task.id]
            assert len(cluster["n1"].calls) == 1, "the node that failed is not asked again"

    run(main)


def test_a_read_that_the_deadline_interrupts_reports_the_earlier_rejection() -> None:
    async def main() -> None:
        async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses, timeout=0.5) as client:
            cluster["n1"].script.append(NoLeader("an election"))
            cluster["n1"].fallback = Silent()
            with pytest.raises(NoLeader, match="an election"):
                await client.queue("q")

    run(main)


def test_a_retried_lease_keeps_its_request_id_and_waits_only_what_is_left() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster, AsyncClient(cluster["n1"].address) as client:
            cluster["n1"].script.extend([slowly(0.1, NoLeader("no"))])
            await client.lease("q", worker="w", wait=5)
            first, second = [call for call in cluster.calls if isinstance(call, LeaseCall)]
            assert first.request_id == second.request_id
            assert second.wait_ms <= first.wait_ms - 100

    run(main)


@pytest.mark.parametrize(
    "error",
    [InvalidRequest("no"), UnknownTask("no"), LeaseLost("no"), InternalError("bug")],
    ids=lambda error: error.code,
)
def test_errors_of_the_request_and_bugs_are_raised_at_once(error: RaftqError) -> None:
    async def main() -> None:
        async with FakeCluster() as cluster, AsyncClient(cluster["n1"].address) as client:
            for node in cluster.nodes:
                node.script.append(error)
            with pytest.raises(type(error), match=error.message):
                await client.enqueue("q", b"x")
            assert len(cluster.calls) == 1

    run(main)


def test_error_details_reach_the_caller() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster, AsyncClient(cluster["n1"].address) as client:
            cluster["n1"].fallback = QueueFull("full", retry_after_ms=60_000)
            cluster["n2"].fallback = cluster["n3"].fallback = cluster["n1"].fallback
            with pytest.raises(QueueFull) as caught:
                await client.enqueue("q", b"x")
            assert caught.value.facts["retry_after_ms"] == 60_000
            assert len(cluster.calls) == 1, "the advice is later than the deadline"

    run(main)


def test_retry_after_is_never_shortened() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster, AsyncClient(cluster["n1"].address) as client:
            cluster["n1"].script.append(RateLimited("slow down", retry_after_ms=150))
            await client.enqueue("q", b"x")
            first, second = [each.at for node in cluster.nodes for each in node.received]
            assert second - first >= 0.15

    run(main)


def test_the_deadline_is_kept_when_every_node_is_silent() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster, AsyncClient(cluster["n1"].address) as client:
            for node in cluster.nodes:
                node.fallback = Silent()
            began = now()
            with pytest.raises(OutcomeUnknown):
                await client.enqueue("q", b"x", timeout="300ms")
            assert 0.25 <= now() - began < 5
            timeouts = [each.timeout_ms for node in cluster.nodes for each in node.received]
            assert all(timeout_ms <= 300 for timeout_ms in timeouts)

    run(main)


@pytest.mark.parametrize(
    "rejection",
    [Forbidden("who?"), UnsupportedVersion("2"), UnknownMethod("what?"), InternalError("oh")],
    ids=lambda error: error.code,
)
def test_rejected_retry_reports_an_unknown_outcome(rejection: RaftqError) -> None:
    async def main() -> None:
        async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
            cluster["n1"].script.extend([LeadershipLost("?"), rejection])
            with pytest.raises(OutcomeUnknown, match="an earlier attempt may have succeeded"):
                await client.enqueue("q", b"x")

    run(main)


def test_different_task_with_the_same_id_is_a_conflict_despite_earlier_attempts() -> None:
    async def main() -> None:
        async with FakeCluster(1) as cluster, AsyncClient(cluster.addresses) as client:
            cluster["n1"].script.extend([LeadershipLost("?"), Conflict("other")])
            with pytest.raises(Conflict):
                await client.enqueue("q", b"x")

    run(main)


def test_outcome_is_unknown_only_if_an_attempt_may_have_succeeded() -> None:
    async def main() -> None:
        async with FakeCluster() as cluster, AsyncClient(cluster["n1"].address) as client:
            for node in cluster.nodes:
                # The backoff exceeds the timeout, so that the deadline never ends an attempt.
                node.fallback = NoLeader("none", retry_after_ms=60_000)
            cluster["n1"].script.append(NoLeader("none"))
            with pytest.raises(NoLeader):
                await client.enqueue("q", b"x", timeout=20)
            cluster["n1"].script.append(Break())
            cluster["n2"].script.append(Break())
            cluster["n3"].script.append(Break())
            with pytest.raises(OutcomeUnknown, match="earlier attempt"):
                await client.enqueue("q", b"x", timeout=20)

    run(main)


@pytest.mark.parametrize("step", [Silent(), Break()], ids=["silent", "broken"])
def test_an_unanswered_read_matches_the_handlers_of_every_release(step: Script) -> None:
    async def main() -> None:
        async with FakeCluster() as cluster, AsyncClient(cluster["n1"].address) as client:
            for node in cluster.nodes:
                node.fallback = step
            for read in (
                partial(client.queue, "q"),
                client.cluster,
                client.search,
                client.findings,
            ):
                with pytest.raises(NoLeader) as raised:
                    await read(timeout=0.2)
                was_unknown = read in (client.search, client.findings)
                assert isinstance(raised.value, OutcomeUnknown) == was_unknown
                assert (raised.value.code, exit_code(raised.value)) == ("no_leader", 4)

    run(main)
