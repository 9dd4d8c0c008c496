"""The number of usable CPUs follows from the affinity and the cgroup files."""

import os
from pathlib import Path

import pytest

from raftq.worker.loop.settings import WorkerSettings, usable_cpus

GROUP_V2 = "0::/kubepods/pod1/c1\n"
GROUP_V1 = "5:cpu,cpuacct:/docker/c1\n3:memory:/docker/c1\n"


@pytest.fixture(autouse=True)
def many_cpus(monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a host with 64 CPUs."""
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(64)), raising=False)
    monkeypatch.setattr(os, "cpu_count", lambda: 64)


def system(directory: Path, group: str, **files: str) -> Path:
    """Write a fake system directory. The keys of `files` are paths under `sys/fs/cgroup`."""
    for name, text in {"proc/self/cgroup": group, **files}.items():
        path = directory / (name if name.startswith("proc") else f"sys/fs/cgroup/{name}")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    return directory


@pytest.mark.parametrize(
    ("group", "files", "cpus"),
    [
        ("0::/\n", {"cpu.max": "200000 100000\n"}, 2),
        ("0::/\n", {"cpu.max": "max 100000\n"}, 64),
        ("0::/\n", {"cpu.max": "50000 100000\n"}, 1),
        ("0::/\n", {"cpu.max": "250000 100000\n"}, 3),
        (GROUP_V2, {"kubepods/pod1/c1/cpu.max": "max 100000\n",
                    "kubepods/pod1/cpu.max": "400000 100000\n"}, 4),
        (GROUP_V2, {"cpu.max": "200000 100000\n"}, 2),
        (GROUP_V1, {"cpu/cpu.cfs_quota_us": "-1\n", "cpu/cpu.cfs_period_us": "100000\n"}, 64),
        (GROUP_V1, {"cpu/cpu.cfs_quota_us": "200000\n", "cpu/cpu.cfs_period_us": "100000\n"}, 2),
        (GROUP_V1, {"cpu/docker/c1/cpu.cfs_quota_us": "300000\n",
                    "cpu/docker/c1/cpu.cfs_period_us": "100000\n"}, 3),
    ],
)  # fmt: skip
def test_cgroup_quota_limits_the_cpus(
    tmp_path: Path, group: str, files: dict[str, str], cpus: int
) -> None:
    assert usable_cpus(system(tmp_path, group, **files)) == cpus


def test_affinity_applies_without_cgroups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {3, 5, 7}, raising=False)
    assert usable_cpus(tmp_path) == 3
    monkeypatch.delattr(os, "sched_getaffinity")  # As on macOS.
    assert usable_cpus(tmp_path) == 64


def test_a_worker_starts_as_many_children_as_it_may_use_cpus(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0}, raising=False)
    assert WorkerSettings(target="a:app").children_max == 1
    assert WorkerSettings(target="a:app", children=3).children_max == 3
