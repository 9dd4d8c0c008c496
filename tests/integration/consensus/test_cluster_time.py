"""A time reset holds under load and across leader changes."""

import asyncio
import time
from itertools import count

import pytest
from tests.support.real_nodes.replicas import run_group, until
from tests.support.state_machine.machines import task_id

from raftq.protocol.commands import Enqueue, SetTimeBack
from raftq.protocol.options import NewTask

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


# PySyncObj leaves the file of an abandoned snapshot transfer to the garbage collector.
@pytest.mark.filterwarnings("ignore:unclosed file.*current.snapshot:ResourceWarning")
def test_neither_other_calls_nor_a_node_that_missed_it_bring_the_old_time_back(
    tmp_path, monkeypatch, caplog
):
    right_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: right_ns() + DAY_MS * 1_000_000)
    numbers = count(1)

    async def body(group):
        async def produce(tasks):
            for _ in range(tasks):
                await group.propose(Enqueue("q", [NewTask(task_id(next(numbers)), b"")]))

        leader = (await group.leader()).running
        await produce(1)
        await group.equal()
        monkeypatch.undo()
        await until(lambda: "time_ahead" in caplog.messages, "the warning")
        assert abs(leader.time.ahead_ms - DAY_MS) < HOUR_MS

        away = next(each for each in group.running if each is not leader)
        away.router.is_silent = True
        deadline = asyncio.get_running_loop().time() + 60
        await asyncio.gather(produce(5), leader.reset_time(SetTimeBack, deadline), produce(5))
        assert abs(leader.machine.wall_now_ms - time.time() * 1_000) < HOUR_MS
        assert leader.time.ahead_ms == 0

        # It learns the new time from a snapshot, and from no entry.
        leader.engine.request_snapshot()
        await until(lambda: leader.log.first_index > away.log.last_index, "a cut log", 30)
        away.router.is_silent = False
        await group.equal()
        assert away.base_index == away.applied_index
        assert await leader.transfer_leadership(deadline, away.config.node)
        await produce(1)
        await group.equal()
        assert abs(away.machine.wall_now_ms - time.time() * 1_000) < HOUR_MS
        assert away.machine.live_tasks == 12

    run_group(tmp_path, body)
