"""Measuring resource usage, profiles, stalls and failovers."""

import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest
from tests.support.asyncs import asynchronous

from raftq.client import AsyncClient
from raftq.selftest.bench import machine
from raftq.selftest.bench.failover import Traffic
from raftq.selftest.bench.load import LoadRun, LoadSpec
from raftq.selftest.bench.machine import describe_machine, sync_ms
from raftq.selftest.bench.profile import hottest, parse_stacks
from raftq.selftest.bench.stalls import waited_ms

BURN = """
import time

def burn():
    end = time.process_time() + 0.3
    while time.process_time() < end:
        pass

def main():
    burn()
"""


def burn(cpu_seconds: float) -> None:
    end = time.process_time() + cpu_seconds
    while time.process_time() < end:
        pass


@pytest.mark.only_if(sys.platform == "linux", reason="it reads /proc")
def test_cpu_time_includes_reaped_children() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        before = machine.cpu_seconds(process.pid)
        burn(0.1)
        assert machine.cpu_seconds(process.pid) - before < 0.1, "another's CPU is not its own"
    code = (
        "import os, subprocess, sys\n"
        "from raftq.selftest.bench.machine import cpu_seconds\n"
        "before = cpu_seconds(os.getpid())\n"
        "burn = 'import time\\nwhile time.process_time() < 0.2: pass'\n"
        "subprocess.run([sys.executable, '-c', burn])\n"
        "print(cpu_seconds(os.getpid()) - before)\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert float(result.stdout) > 0.17, "user and system time are each rounded down to 10 ms"


@pytest.mark.only_if(sys.platform == "linux", reason="it reads /proc")
def test_memory_reports_current_and_peak_usage() -> None:
    code = (
        "from raftq.selftest.bench.machine import memory_bytes\n"
        "import os\n"
        "low = memory_bytes(os.getpid())[0]\n"
        "held = b'x' * 50_000_000\n"
        "high = memory_bytes(os.getpid())[0]\n"
        "del held\n"
        "print(low, high, *memory_bytes(os.getpid()))\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    low, high, now, most = map(int, result.stdout.split())
    assert 45_000_000 < high - low < 60_000_000
    assert now < high - 40_000_000 and most >= high - 1_000_000


def test_disk_usage_includes_subdirectories(tmp_path: Path) -> None:
    (tmp_path / "below").mkdir()
    (tmp_path / "a").write_bytes(b"x" * 100_000)
    (tmp_path / "below" / "b").write_bytes(b"x" * 100_000)
    assert 200_000 <= machine.disk_bytes(tmp_path) < 300_000


@pytest.mark.only_if(sys.platform == "linux", reason="it reads /proc")
def test_child_is_detected_until_it_exits() -> None:
    code = (
        "import os, subprocess, sys\n"
        "from raftq.selftest.bench.machine import has_children\n"
        "child = subprocess.Popen([sys.executable, '-c', 'input()'], stdin=subprocess.PIPE)\n"
        "print(has_children(os.getpid()))\n"
        "child.communicate(b'go')\n"
        "print(has_children(os.getpid()))\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert result.stdout.split() == ["True", "False"]


@pytest.mark.only_if(sys.platform == "linux", reason="it reads /proc")
def test_the_machine_is_described(tmp_path: Path) -> None:
    details = describe_machine(tmp_path)
    assert all(value not in (None, "") for value in details.values()), details
    assert isinstance(details["fdatasync_ms"], float)
    assert sync_ms(tmp_path) > 0  # On a memory file system, the rounded figure can be zero.


# ---------------------------------------------------------------- loads


@asynchronous
async def test_claimed_tasks_are_exactly_those_of_the_load() -> None:
    run = LoadRun(AsyncClient("127.0.0.1:1"), LoadSpec("enqueue", "q", tasks=250, batch=100))
    assert [run.claim() for _ in range(4)] == [100, 100, 50, 0]
    run.unclaim(30)
    assert [run.claim(), run.claim()] == [30, 0]


@asynchronous
async def test_load_without_a_task_count_stops_after_its_duration() -> None:
    run = LoadRun(AsyncClient("127.0.0.1:1"), LoadSpec("enqueue", "q", seconds=60, batch=7))
    assert [run.claim(), run.claim()] == [7, 7]
    run.began_at -= 61
    assert run.claim() == 0


# ---------------------------------------------------------------- profiles


def test_py_spy_frames_are_shortened_and_equal_stacks_are_added() -> None:
    stack = "run (/lib/site-packages/tornado/a.py);serve (/src/raftq/cluster/raftq/server/b.py)"
    assert parse_stacks(f"{stack} 3\n 7\n{stack} 2\n") == {
        "tornado/a.py:run;raftq/server/b.py:serve": 5
    }


@pytest.mark.parametrize(
    "torn",
    [
        "\x01 (\x08\x00\x00\x00\x00\n\x00\x00)",
        "\x01 (\x08\x00\x00\x00\x00\x0c\x00\x00)",
        "\u0312\x00\x00\u84a0\x95 (\n\x00\x00)",
        "\x00\nname (file.py)",
        "name (\x00 12\n\x00)",
        "name (\x1b[2J)",
        "name (\ufffd)",
        "na;me (file.py)",
        " ()",
    ],
)
@pytest.mark.parametrize("stack", ["{}", "{};inner (c.py)", "outer (c.py);{}"])
def test_a_sample_with_a_torn_frame_is_discarded(stack: str, torn: str) -> None:
    raw = f"before (a.py) 3\n{stack.format(torn)} 1\nafter (größe (1)/b.py) 2\n"
    assert parse_stacks(raw) == {"a.py:before": 3, "größe (1)/b.py:after": 2}


def test_own_and_total_are_percentages_of_all_samples() -> None:
    found = hottest("case", "leader", Counter({"a;b": 30, "a;b;c": 60, "a;d;d": 10}))
    assert [(each.function, each.own, each.total) for each in found] == [
        ("c", 60, 60),
        ("b", 30, 90),
        ("d", 10, 10),
    ]


# ---------------------------------------------------------------- stalls


@pytest.mark.parametrize(
    ("slept_late", "expected"),
    [
        ([], 1_000),
        ([(10.2, 10.5)], 700),
        ([(9.0, 10.1), (10.9, 12.0)], 800),
        ([(8.0, 9.0), (11.0, 12.0)], 1_000),
        ([(9.0, 12.0)], 0),
    ],
)
def test_stall_excludes_time_in_which_the_probe_overslept(
    slept_late: list[tuple[float, float]], expected: float
) -> None:
    assert waited_ms(10.0, 11.0, slept_late) == pytest.approx(expected)


# ---------------------------------------------------------------- failover


def traffic(accepted: list[bytes], run: list[bytes], unknown: tuple[bytes, ...] = ()) -> Traffic:
    calls = [(payload, float(at), at + 0.5) for at, payload in enumerate(accepted)]
    return Traffic(calls, set(unknown), Counter(run))


@pytest.mark.parametrize(
    ("seen", "words"),
    [
        (traffic([b"1", b"2"], [b"1", b"2"]), None),
        (traffic([b"1"], [b"1", b"3"], unknown=(b"2", b"3")), None),
        (traffic([b"1", b"2"], [b"1", b"2", b"2"]), "1 tasks of 2 were run twice"),
        (traffic([b"1", b"2"], [b"1"]), "1 accepted tasks of 2 were never delivered"),
        (traffic([b"1"], [b"1", b"2"]), "1 tasks were delivered that the cluster had rejected"),
    ],
)
def test_lost_and_duplicated_tasks_are_reported(seen: Traffic, words: str | None) -> None:
    assert seen.violation() == words


def test_only_a_call_started_after_the_fault_ends_the_gap() -> None:
    seen = traffic([b"1", b"2", b"3"], [])
    assert seen.first_since(0.1) == 1.5
    assert seen.first_since(2.0) == 2.5
    assert seen.first_since(2.1) is None
