"""The leader shares its search for slow tasks, and reports one that has failed."""

import asyncio
from types import SimpleNamespace

import pytest

from raftq.core.machine import Machine
from raftq.history.messages import GetFailures
from raftq.protocol.history import Coverage
from raftq.server.history.link import HistoryUnavailable
from raftq.server.monitoring import findings
from raftq.server.presence.workers import ReportedStacks


class SlowHistory:
    searches = 0

    async def ask(self, request, kind, seconds):
        if isinstance(request, GetFailures):
            return [("send", "mail", 10, 10)], []
        self.searches += 1
        await asyncio.sleep(0.01)
        raise HistoryUnavailable("it is too slow")

    def coverage(self, **period):
        return Coverage("n1")


class InlineReads:
    def __init__(self, replica):
        self._machine = replica.machine

    async def run(self, read):
        return read(self._machine)


@pytest.mark.anyio
async def test_a_search_that_times_out_is_reported_and_not_repeated_at_once(monkeypatch):
    monkeypatch.setattr(findings, "LongReads", InlineReads)
    monkeypatch.setattr(findings, "_REUSE_PER_READ_SECOND", 1_000_000)
    replica, history = SimpleNamespace(machine=Machine(), wall_ms=0), SlowHistory()
    problems = findings.TaskProblems(replica, history, ReportedStacks(int), served=lambda: bool)
    for report in await asyncio.gather(problems.find([]), problems.find([])):
        assert [each.code for each in report.findings] == ["failing_task"]
        assert not report.coverage.is_available and "too slow" in report.coverage.notice
    assert history.searches == 1
