"""Reports are batched and bounded, and no error of the cluster escapes from their sender."""

import asyncio

import pytest

from raftq.client.consuming.reports import PENDING_BYTES_MAX, AttemptReports
from raftq.protocol import errors, limits
from raftq.protocol.history import AttemptReport


class FakeClient:
    """Raises the given errors, one per request, and then accepts the batches."""

    def __init__(self, *failures):
        self.failures, self.batches = list(failures), []

    async def report_attempts(self, batch, timeout):
        if self.failures:
            raise self.failures.pop(0)("no")
        self.batches.append([each.token for each in batch])


def send(client, *rounds, log="", seconds=60):
    """Add a report for each token of a round, and flush after each round."""

    async def main():
        reports = AttemptReports(client)
        for tokens in rounds:
            for token in tokens:
                reports.add(AttemptReport(bytes(16), token, "q", log))
            await reports.flush(seconds)
        assert len(asyncio.all_tasks()) == 1

    asyncio.run(main())
    return client.batches


def test_reports_are_sent_in_full_batches():
    batches = send(FakeClient(), range(limits.REPORTS_MAX + 1))
    assert batches == [list(range(limits.REPORTS_MAX)), [limits.REPORTS_MAX]]


def test_reports_beyond_the_memory_bound_are_dropped():
    batches = send(FakeClient(), range(2_000), [2_000], log="x" * 16_000)
    assert 0.9 * PENDING_BYTES_MAX < 16_000 * sum(map(len, batches)) < PENDING_BYTES_MAX
    assert max(map(len, batches)) < 20 and batches[-1] == [2_000]


@pytest.mark.parametrize(
    ("failure", "batches"),
    [
        (errors.NoLeader, [[1], [2]]),
        (errors.CommitTimeout, [[1], [2]]),
        (errors.DiskFull, [[2]]),
        (errors.Conflict, [[2]]),
        (errors.UnknownMethod, []),
        (errors.Forbidden, []),
    ],
)
def test_only_an_outage_is_retried_and_a_lasting_rejection_suspends_reports(failure, batches):
    assert send(FakeClient(failure), [1], [2]) == batches


def test_a_flush_ends_at_its_deadline():
    assert send(FakeClient(*[errors.NoLeader] * 10_000), [1], seconds=0.01) == []
