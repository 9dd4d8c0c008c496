"""The merging of histories, for replies that a small real installation does not produce."""

import asyncio
from random import Random

import pytest

from raftq.client.groups import history
from raftq.client.groups.directory import Directory
from raftq.client.groups.raft_group import RaftGroup
from raftq.client.transport.endpoints import Endpoints
from raftq.protocol.errors import NoLeader, UnknownMethod
from raftq.protocol.groups import GroupEntry, GroupsCall, GroupState, GroupTable
from raftq.protocol.history import (
    Coverage,
    FindingsCall,
    NameStatistics,
    Percentiles,
    SearchCall,
    SearchPage,
    ShownState,
    Statistics,
    StatisticsCall,
    StatisticsPoint,
    TaskFinding,
    TaskFindings,
    TaskSummary,
)


class Answering:
    """A transport of a group without a leader, which answers only stale and history reads."""

    def __init__(self, answer, table=None):
        self._answer, self._table = answer, table

    async def call(self, call, timeout):
        if not isinstance(call, GroupsCall):
            return self._answer(call)
        if call.consistency == "linearizable":
            raise NoLeader("there is an election")
        return self._table


def merged(answers, call):
    numbers = range(1, len(answers))
    table = GroupTable(groups=[GroupEntry(x, "c", ["h:1"], GroupState.OPEN) for x in numbers])
    home = RaftGroup(0, Endpoints([], Random(), float), Answering(answers[0], table))
    others = map(Answering, answers[1:])
    directory = Directory(home, Random(), connect=lambda _: next(others), clock=float)
    return asyncio.run(history.HANDLERS[type(call)](directory, call, 1))


def slow_search(tasks, random):
    """Answer as a node does whose search runs out of time, perhaps before it finds anything."""

    def answer(call):
        reached = max((call.before or 100) - random.randint(1, 30), 0)
        found = [x for x in tasks if reached <= x.sequence < (call.before or 100)]
        if len(found) > call.count_max:
            found, reached = found[: call.count_max], found[call.count_max - 1].sequence
        return SearchPage(found, reached or None, Coverage())

    return answer


@pytest.mark.parametrize("seed", range(10))
def test_short_and_empty_pages_are_merged_in_order(seed):
    random = Random(seed)
    groups, newest_first = [[], [], []], []
    for at in sorted(random.sample(range(1, 100), 20), reverse=True):
        newest_first.append(TaskSummary(b"", at, None, "q", ShownState.DONE, "", 1, at))
        random.choice(groups).append(newest_first[-1])
    answers, found, before = [slow_search(each, random) for each in groups], [], 0
    while before is not None:
        page = merged(answers, SearchCall(before=before, count_max=random.randint(1, 5)))
        found += page.tasks
        before = page.next_before
    assert found == newest_first


def test_findings_and_notices_name_their_groups():
    finding = TaskFinding("no_worker", "q", "q", "no worker", "")
    coverage = Coverage("n1", "it lags", is_current=False)
    answers = [lambda _: TaskFindings([finding], Coverage("n1"), True)]
    answers.append(lambda _: TaskFindings([finding], coverage, True))
    reply = merged(answers, FindingsCall())
    assert [each.text for each in reply.findings] == ["no worker", "group 1: no worker"]
    assert reply.coverage == Coverage("n1", "group 1: it lags", is_current=False)


def test_a_slowdown_in_a_spread_queue_is_reported_once():
    send, sync = (TaskFinding("slow_task", name, "q", name, "") for name in ("send", "sync"))
    answers = [lambda _: TaskFindings([send], Coverage("n1"), True)]
    answers.append(lambda _: TaskFindings([sync, send], Coverage("n1"), True))
    reply = merged(answers, FindingsCall())
    assert [each.text for each in reply.findings] == ["send", "group 1: sync"]


def test_released_groups_are_counted_and_their_percentiles_are_not_averaged():
    def released(own_name, ms):
        def answer(call):
            if not isinstance(call, StatisticsCall):
                raise UnknownMethod("there is no such method")
            times = Percentiles(ms, ms, ms)
            names = [NameStatistics(name, 2, 1, times, times) for name in ("both", own_name)]
            points = [StatisticsPoint(0, 4, 2, times, times)]
            return Statistics(0, 1, 1, names, points, Coverage("n1"))

        return answer

    reply = merged([released("a", 10), released("b", 900)], StatisticsCall())
    rows = [(row.name, row.runs, row.run and row.run.p50) for row in reply.names]
    assert rows == [("both", 4, None), ("a", 2, 10), ("b", 2, 900)]
    assert "too old" in reply.coverage.notice


def test_a_read_fails_if_no_group_answers():
    def silent(_):
        raise NoLeader("down")

    for call in (FindingsCall(), StatisticsCall()):
        with pytest.raises(NoLeader):
            merged([silent, silent], call)
