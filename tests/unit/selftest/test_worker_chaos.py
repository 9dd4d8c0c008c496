"""The parts of worker chaos that can be tested alone: fault periods, proxies, attempt log."""

import asyncio
from math import inf
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from raftq.selftest.chaos.workers import proxies
from raftq.selftest.chaos.workers.fault_periods import RECOVERY_SECONDS, FaultPeriod, FaultPeriods
from raftq.selftest.chaos.workers.proxies import Proxies
from raftq.selftest.chaos.workers.task_checks import TaskChecker, TrackedTask
from raftq.selftest.chaos.workers.tasks.attempt_log import (
    STARTED,
    AttemptLogEntry,
    LogReader,
)
from raftq.selftest.checks import Violation


def test_time_during_faults_does_not_count() -> None:
    calm = FaultPeriods()
    calm.periods += [
        FaultPeriod("late", 30.0, inf),
        FaultPeriod("a", 10.0, 20.0),
        FaultPeriod("b", 15.0, 18.0),
    ]
    assert calm.fault_free_seconds(5.0, 25.0) == 10.0
    assert calm.fault_free_seconds(12.0, 19.0) == 0.0
    assert calm.fault_free_seconds(25.0, 90.0) == 5.0
    assert [calm.is_fault_free(moment) for moment in (9.9, 19.9, 20.0, 1e9)] == [
        True,
        False,
        True,
        False,
    ]
    assert calm.between(16.0, 17.0) == "a, b" and calm.between(21.0, 22.0) == "nothing"


def test_a_fault_excuses_delays_for_a_while_after_it() -> None:
    calm = FaultPeriods()
    with calm.disturbed("freeze"):
        started_at = calm.periods[0].started_at
        assert not calm.is_fault_free(started_at + 1_000)
    assert not calm.is_fault_free(started_at + RECOVERY_SECONDS / 2)
    assert calm.is_fault_free(started_at + RECOVERY_SECONDS + 1)


def test_attempt_log_is_read_once_up_to_its_last_complete_line(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    reader = LogReader(path)
    line = b'{"at":1.0,"task_id":"a","task":"t","attempt":1,"token":2,"group":3,"what":"started"}\n'
    with path.open("ab", buffering=0) as file:
        file.write(line + line[:20])
        assert reader.new_lines() == [line]
        assert reader.new_lines() == []
        file.write(line[20:])
        assert len(reader.new_lines()) == 1


async def _echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(100):
        writer.write(data)
    writer.close()


def test_proxy_holds_back_bytes_of_a_partitioned_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_worker(directory: Path, _port: int) -> bool:
        return directory == tmp_path

    monkeypatch.setattr(proxies, "has_connection", is_worker)

    async def talk() -> None:
        node = await asyncio.start_server(_echo, "127.0.0.1", 0)
        port = node.sockets[0].getsockname()[1]
        async with node, Proxies([port]) as between:
            reader, writer = await asyncio.open_connection("127.0.0.1", between.ports[0])
            writer.write(b"a")
            assert await reader.read(1) == b"a"
            between.cut(tmp_path)
            writer.write(b"b")
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(reader.read(1), 0.1)
            between.heal()
            assert await reader.read(1) == b"b"
            writer.close()

    asyncio.run(talk())


@pytest.mark.parametrize(
    ("fault", "is_lease_overdue", "is_violation"),
    [("freeze w1", True, False), ("freeze w1", False, True), ("cut w1", True, True)],
)
def test_only_a_freeze_after_the_lease_check_excuses_a_late_start(
    fault: str, is_lease_overdue: bool, is_violation: bool, tmp_path: Path
) -> None:
    faults, journal = FaultPeriods(), tmp_path / "journal"
    faults.periods.append(FaultPeriod(fault, 10.0, 20.0))
    violations: list[Violation] = []
    checker = TaskChecker(LogReader(journal), [], faults, report=violations.append)
    checker.add(TrackedTask(Mock(), "", Mock(id="a"), 9.0, False, finished_at=12.0))
    checker.open.clear()
    entry = AttemptLogEntry(14.0, "a", "t", 1, 2, 3, STARTED, is_lease_overdue)
    journal.write_bytes(msgspec.json.encode(entry) + b"\n")
    asyncio.run(checker.check())
    assert [each.rule for each in violations] == ["run-again"] * is_violation
