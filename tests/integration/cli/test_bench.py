"""`raftq bench` on real clusters: every case runs and reports its figures. No timing is checked."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Generator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from tests.support.benchmarks.bench_program import bench_inside
from tests.support.processes import children_of, command_line, descendants, exists, is_running
from tests.support.real_nodes.clusters import raftq_inside, start_raftq, wait_until

from raftq.client import AsyncClient, LeasedTask
from raftq.local_cluster import LocalCluster, NodeProcess
from raftq.protocol.errors import CommitTimeout
from raftq.selftest.bench.backlog import fill, free_capacity
from raftq.selftest.bench.bench_cluster import BenchCluster, Scale, opened_cluster, running_worker
from raftq.selftest.bench.cases import CASES
from raftq.selftest.bench.failover import measure_gap
from raftq.selftest.bench.framework import worker_backlog, worker_count
from raftq.selftest.bench.heavy import ACTS
from raftq.selftest.bench.results import read_record
from raftq.selftest.bench.scaling import offered_load, payload_bytes, waiting_tasks
from raftq.selftest.bench.stalls import probing
from raftq.selftest.bench.task_memory import KEY_KINDS, task_memory
from raftq.selftest.bench.throttle import throttled
from raftq.worker.loop.settings import WorkerSettings

pytestmark = pytest.mark.fresh_processes

TINY = (
    *("--rounds", "1", "--seconds", "0.3", "--tasks", "500", "--disturbances", "1"),
    *("--set", "snapshot_entries=30", "--json"),
)
CPU = {"CPU, leader", "CPU, follower", "CPU, all nodes", "CPU, clients"}
RATES = {"rate", *CPU}
TIMED_RATES = {*RATES, "p50", "p99"}
GAPS = {"gap, median", "gap, worst"}
GROUPS = ("1 group", "2 groups")
GROUP_LOAD = ("CPU of all nodes", "CPU of the callers", "log entries")
GROUP_COSTS = ("CPU per task, nodes", "CPU per task, callers")
GROUP_CPU = {
    *(f"{groups}: {what}" for groups in GROUPS for what in (*GROUP_COSTS, *GROUP_LOAD)),
    *(f"2 groups: {what}, relative to 1 group" for what in GROUP_COSTS),
}
COMPARED_LOADS = ("2 groups, batches", "2 groups, single calls")
SIDE_FIGURES = (
    *("life cycles", "CPU of the busiest node", "CPU of the least busy node"),
    *("CPU of the workers and producers", "a producer waiting for a CPU"),
)
FIGURES = {
    "enqueue-1": TIMED_RATES,
    "enqueue-128": TIMED_RATES,
    "enqueue-batched": TIMED_RATES,
    "life-cycle": RATES,
    "life-cycle-batched": RATES,
    "paced": {
        *("enqueue, p50", "enqueue, p99", "enqueue to delivery, p50", "enqueue to delivery, p99"),
        *("CPU of all nodes", *CPU),
    },
    "idle": {"CPU of the leader", "CPU of the follower", "memory of a node"},
    "leader-killed": GAPS,
    "leader-hangs": GAPS,
    "backlog": {
        *("fill", "drain", "disk of a node", "disk of a node, drained", *CPU),
        *("memory of a node", "memory of a node, at most so far"),
        *("restart until ready", "rebuild from empty until ready"),
        *("longest stall, snapshot and compaction", "longest stall, catch-up"),
        "longest stall, node that catches up",
    },
    "task-memory": {
        f"task with {kind.label}{when}" for kind in KEY_KINDS for when in ("", ", after a restart")
    },
    "heavy-calls": {
        *(f"{act}: {what}" for act in ACTS for what in ("stall", "wait of another caller")),
        *(f"{act}: elections" for act in ACTS),
        "memory of a node, at most",
    },
    "history": {
        *("memory of a node with its history process", "disk of a node's history"),
        "the same, right after the load",
        *("read a result by id, p50", "read a result by id, p99"),
        *("search by name, state and time, slowest", "search by text in 500 tasks"),
    },
    "history-cost": {
        *("life cycles in batches", "the same, relative to no history"),
        *("single enqueue, p50", "its time, relative to no history"),
    },
    "groups-throughput": {
        *(f"{load}: relative to separate clusters" for load in COMPARED_LOADS),
        *(
            f"{load}, {side}: {what}"
            for load in COMPARED_LOADS
            for side in ("joined", "separate")
            for what in SIDE_FIGURES
        ),
    },
    "groups-cpu": {f"{load}, {what}" for load in ("single tasks", "batches") for what in GROUP_CPU},
    "groups-batching": GROUP_CPU,
    "step-1": {
        f"{what}, {kind}"
        for what in ("step, p50", "enqueue, p50", "step relative to enqueue")
        for kind in ("async", "sync")
    },
    "steps-100": {
        f"{what}, {kind}"
        for what in ("steps", "CPU of the worker", "CPU of all nodes")
        for kind in ("async", "sync")
    },
    "sleeping": {
        *("added memory of a node", "lateness, p50", "lateness, worst"),
        *(f"CPU of the busiest idle node, {when}" for when in ("before", "with the sleepers")),
    },
    "feeds": {
        *("items", "share of the offered items", "emit to reader, p50", "emit to reader, p99"),
        *(f"CPU of the {role}" for role in ("leader", "worker", "readers")),
        *("enqueue, p50, idle", "enqueue, p50, with the feeds", "enqueue, relative to idle"),
    },
    "again": {
        *("rounds", "memory of a node"),
        *(f"added memory of a node, {x}" for x in ("first period", "all periods", "last period")),
    },
    "worker-backlog": {
        f"{what}, {kind} tasks"
        for what in ("rate", "CPU of the worker", "CPU of all nodes")
        for kind in ("async", "sync")
    },
    "worker-end-to-end": {*TIMED_RATES, "CPU of the worker"},
    "blocking-enqueue": {
        *("rate, async", "rate, blocking", "async rate to blocking rate"),
        *("CPU of the client, async", "CPU of the client, blocking"),
    },
}
AT_ONCE = (
    ("enqueue-1", "life-cycle"),  # CI runs only this sample.
    ("enqueue-128", "enqueue-batched", "paced"),
    ("life-cycle-batched", "idle"),
    ("leader-killed", "leader-hangs"),
    ("backlog",),
    ("task-memory",),
    ("heavy-calls",),
    ("step-1", "steps-100", "sleeping"),
    ("worker-backlog", "worker-end-to-end", "blocking-enqueue"),
    ("feeds", "again"),
    ("history", "history-cost"),
    ("groups-throughput", "groups-cpu", "groups-batching"),
)
ON_ONE_NODE = {name for names in AT_ONCE[-3:] for name in names}
SMALLER = {
    "framework._BACKLOG_A_SECOND": 1_000,
    "feeds.STREAMS": 5,
    "feeds.ROUNDS": 10,
    "history._PAIRS": 1,
    "history._READS": 10,
    "groups.GROUP_COUNTS": (1, 2),
    "groups_throughput.LOADS_BY_GROUP_COUNT": {2: ("batches", "single calls")},
    "groups_throughput.CORE_SHARE": 0.5,
}


def test_every_bench_case_is_covered() -> None:
    assert {case.name for case in CASES} == FIGURES.keys()
    assert {name for names in AT_ONCE for name in names} == FIGURES.keys()


@pytest.mark.parametrize(
    "names",
    [AT_ONCE[0], *(pytest.param(names, marks=pytest.mark.extended) for names in AT_ONCE[1:])],
    ids="-".join,
)
def test_each_case_reports_its_figures(
    names: tuple[str, ...], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for constant, value in SMALLER.items():
        monkeypatch.setattr(f"raftq.selftest.bench.{constant}", value)
    chosen = [word for name in names for word in ("--case", name)]
    if ON_ONE_NODE.issuperset(names):
        chosen += ["--nodes", "1"]
    ended = bench_inside(*TINY, *chosen, "--folder", str(tmp_path))
    assert ended.code == 0, ended.err
    found = json.loads(ended.out)
    assert found["settings"]["settings"] == {"snapshot-entries": "30"}
    by_case = {name: figures_of(found, name) for name in names}
    assert {name: set(figures) for name, figures in by_case.items()} == {
        name: FIGURES[name] for name in names
    }
    unlikely = [
        (name, what)
        for name, figures in by_case.items()
        for what, value in figures.items()
        if value <= 0
        and not any(word in what for word in ("CPU", "elections", "added", "task with"))
    ]
    assert not unlikely, (
        "short runs may use less CPU or memory than can be measured, but nothing else is zero"
    )
    assert list(tmp_path.iterdir()) == [], "nothing is left behind"
    (tmp_path / "run.json").write_text(ended.out)
    assert read_record(tmp_path / "run.json").json() == found


def figures_of(found: dict[str, Any], case: str) -> dict[str, float]:
    return {each["what"]: each["value"] for each in found["figures"] if each["case"] == case}


def test_failing_case_is_named_and_exits_with_status_1(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def fail(*_: object) -> float:
        raise RuntimeError("a promise was broken by a failover")

    monkeypatch.setattr("raftq.selftest.bench.failover.measure_gap", fail)
    ended = bench_inside(*TINY, "--case", "leader-hangs", "--folder", str(tmp_path))
    assert (ended.code, ended.out) == (1, "")
    assert "raftq: leader-hangs: a promise was broken" in ended.err


def test_invalid_node_setting_is_reported_with_the_nodes_error(tmp_path: Path) -> None:
    words = ("--case", "idle", "--nodes", "1", "--set", "log_level=loud", "--folder", str(tmp_path))
    ended = bench_inside(*words)
    assert ended.code == 1 and "log_level" in ended.err


@pytest.mark.extended
def test_a_profile_shows_leader_follower_and_clients_and_keeps_their_stacks(tmp_path: Path) -> None:
    data, kept = tmp_path / "data", tmp_path / "stacks"
    data.mkdir()
    words = (*TINY, "--case", "enqueue-128", "--folder", str(data))
    ended = bench_inside(*words, "--seconds", "1", "--profile", str(kept))
    assert ended.code == 0, ended.err
    functions = json.loads(ended.out)["functions"]
    assert {each["role"] for each in functions} == {"leader", "follower", "clients"}
    assert {each.name for each in kept.iterdir()} == {
        f"enqueue-128-{role}.folded" for role in ("leader", "follower", "clients")
    }
    leader = (kept / "enqueue-128-leader.folded").read_text()
    assert "raftq/server/" in leader or "raftq/consensus/" in leader  # There may be few samples.
    assert "raftq/node/" in (kept / "enqueue-128-follower.folded").read_text()
    assert "raftq/client/" in (kept / "enqueue-128-clients.folded").read_text()


@pytest.mark.extended
def test_a_profile_of_a_worker_shows_its_loop_and_the_loop_of_its_tasks(tmp_path: Path) -> None:
    data, kept = tmp_path / "data", tmp_path / "stacks"
    data.mkdir()
    words = (*TINY, "--case", "worker-backlog", "--folder", str(data))
    ended = bench_inside(*words, "--seconds", "1", "--profile", str(kept))
    assert ended.code == 0, ended.err
    roles = {each["role"] for each in json.loads(ended.out)["functions"]}
    assert roles == {"leader", "follower", "clients", "workers"}
    stacks = (kept / "worker-backlog-workers.folded").read_text()
    assert "raftq/worker/loop/worker.py" in stacks
    assert "raftq/worker/executors/event_loop.py:LoopExecutor._work" in stacks


def test_interrupted_run_stops_its_nodes_and_removes_their_data(tmp_path: Path) -> None:
    words = ("bench", "--case", "idle", "--seconds", "60", "--folder", str(tmp_path))
    process = start_raftq(*words)
    wait_until(lambda: len(children_of(process.pid)) == 3)
    nodes = children_of(process.pid)
    process.terminate()
    _, stderr = process.communicate(timeout=60)
    assert (process.returncode, stderr.splitlines()[-1]) == (130, "interrupted")
    assert [each for each in nodes if exists(each)] == []
    assert list(tmp_path.iterdir()) == []


@pytest.mark.extended
@pytest.mark.parametrize(
    ("victim", "status", "message"),
    [("benchmark", 130, "interrupted"), ("producer", 1, "a producer exited")],
)
def test_comparison_of_groups_that_ends_early_leaves_no_process(
    victim: str, status: int, message: str, tmp_path: Path
) -> None:
    words = ("bench", "--case", "groups-throughput", "--nodes", "1", "--seconds", "2")
    process = start_raftq(*words, "--folder", str(tmp_path))

    def children_running(module: str) -> list[int]:
        return [pid for pid in children_of(process.pid) if f"-m {module} " in command_line(pid)]

    wait_until(lambda: children_running("raftq.selftest.bench.throttle"), 60)
    started = descendants(process.pid)
    producer = children_running("raftq.selftest.bench.groups_app")[0]
    os.kill(process.pid if victim == "benchmark" else producer, signal.SIGTERM)
    _, stderr = process.communicate(timeout=60)
    assert process.returncode == status and message in stderr.splitlines()[-1]
    assert "Traceback" not in stderr
    wait_until(lambda: not any(map(is_running, started)))
    assert list(tmp_path.iterdir()) == []


def test_a_cluster_that_cannot_start_leaves_no_node_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = LocalCluster(tmp_path)
    started: list[int] = []

    def impatient() -> None:
        started.extend(node.process.pid for node in cluster.nodes if node.process is not None)
        raise RuntimeError("n1 is not ready")

    monkeypatch.setattr(cluster, "wait_ready", impatient)
    with pytest.raises(RuntimeError, match="not ready"), cluster:
        pass
    assert len(started) == 3
    assert [each for each in started if exists(each)] == []


def test_throttle_stops_a_busy_process_and_continues_it_after_an_error() -> None:
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as busy:

        def is_stopped() -> bool:
            return "(stopped)" in Path(f"/proc/{busy.pid}/status").read_text()

        try:
            with pytest.raises(KeyboardInterrupt), throttled([busy.pid], 0.001):
                wait_until(is_stopped)
                raise KeyboardInterrupt
            assert not is_stopped()
        finally:
            busy.kill()


# ---------------------------------------------------------------- on a shared cluster


@pytest.fixture(scope="module")
def bench(tmp_path_factory: pytest.TempPathFactory) -> Generator[BenchCluster]:
    scale = Scale(seconds=0.3, tasks=500)
    with opened_cluster(tmp_path_factory.mktemp("stage"), scale) as opened:
        yield opened


@pytest.mark.extended
def test_the_offered_load_grows_until_the_cluster_cannot_follow(bench, monkeypatch) -> None:
    perform = BenchCluster.perform

    def saturated_at_200(cluster, load):
        """Replace the measured rate, which one pause of the machine can halve in a short run."""
        done = perform(cluster, load)
        assert done.rate > 0
        return SimpleNamespace(outcomes=done.outcomes, rate=min(load.rate, 200))

    monkeypatch.setattr(BenchCluster, "perform", saturated_at_200)
    points = list(offered_load(bench, (100, 200, 400, 800)))
    assert [point.at for point in points] == [100, 200, 400], "the last is not tried"
    assert all(0 < point.p50_ms <= point.p99_ms for point in points)


@pytest.mark.extended
def test_each_number_of_workers_drains_a_queue_of_its_own(bench, monkeypatch) -> None:
    monkeypatch.setattr("raftq.selftest.bench.framework._BACKLOG_A_SECOND", 100)
    points = list(worker_count(bench, (1, 2)))
    assert [point.at for point in points if point.rate > 0] == [1, 2]


@pytest.mark.extended
def test_life_cycles_leave_the_backlog_as_it_is(bench: BenchCluster, monkeypatch) -> None:
    monkeypatch.setattr("raftq.selftest.bench.results._TURNS", 1)
    points = list(waiting_tasks(bench, (1, 2)))
    assert [point.at for point in points] == [500, 1_000]
    asked = ("queue", "list", "--json", "--address", bench.cluster.addresses)
    counts = [each["counts"] for each in json.loads(raftq_inside(*asked).out)["queues"]]
    assert [each["ready"] for each in counts if each["ready"] and each["done"]] == [500]


@pytest.mark.extended
def test_life_cycles_are_measured_for_each_size_of_payload(bench: BenchCluster) -> None:
    points = list(payload_bytes(bench, (64, 1_048_576)))
    assert [point.at for point in points] == [64, 1_048_576]
    assert all(point.rate > 0 for point in points)


@pytest.mark.extended
def test_paused_node_counts_as_a_stall_and_a_dead_node_does_not(
    bench: BenchCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "raftq.selftest.bench.stalls._TIMER_ERROR_SECONDS", 1e9
    )  # Subtract nothing.
    leader = bench.cluster.wait_leader()
    paused, dead = (node for node in bench.cluster.nodes if node is not leader)
    with probing(bench.cluster) as probe:
        wait_for_answers(bench)
        paused.send(signal.SIGSTOP)
        time.sleep(2.5)  # Longer than a client waits for a silent node.
        paused.send(signal.SIGCONT)
        bench.cluster.wait_ready()
        killed_at = time.monotonic()
        dead.kill()
        wait_for_answers(bench)
    down_ms = (time.monotonic() - killed_at) * 1_000
    dead.start()
    bench.cluster.wait_ready()
    assert probe.longest_ms[paused.id] > 2_300, "it was paused for 2,500 ms"
    assert probe.longest_ms[dead.id] < 0.9 * down_ms, "it had answered all that it was asked"


def wait_for_answers(bench: BenchCluster) -> None:
    """Send requests to the leader for at least 0.3 seconds."""
    bench.perform(replace(bench.load("pace"), rate=100))


def test_failover_that_duplicates_tasks_fails_the_measurement(
    bench: BenchCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = AsyncClient.lease

    async def twice(client: AsyncClient, queue: str, **options: Any) -> list[LeasedTask]:
        return 2 * await lease(client, queue, **options)

    monkeypatch.setattr(AsyncClient, "lease", twice)
    with pytest.raises(RuntimeError, match="were run twice"):
        measure_gap(bench, lambda _: None, lambda _: None)


@pytest.mark.extended
def test_failover_measurements_do_not_reuse_request_ids(
    bench: BenchCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = AsyncClient.lease
    asked: list[set[tuple[str, str]]] = []

    async def noted(client: AsyncClient, queue: str, **options: Any) -> list[LeasedTask]:
        asked[-1].add((options["worker"], options["request_id"]))
        return await lease(client, queue, **options)

    monkeypatch.setattr(AsyncClient, "lease", noted)
    for _ in range(2):
        asked.append(set())
        measure_gap(bench, lambda _: None, lambda _: None)
    assert all(asked) and not asked[0] & asked[1]


@pytest.mark.extended
def test_error_during_a_failover_is_propagated(bench: BenchCluster) -> None:
    def broken(_: NodeProcess) -> None:
        raise RuntimeError("the leader cannot be killed")

    with pytest.raises(RuntimeError, match="the leader cannot be killed"):
        measure_gap(bench, broken, lambda _: None)


@pytest.mark.extended
def test_backlog_at_the_limit_frees_capacity_to_trigger_a_snapshot(
    bench: BenchCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = bench.new_queue()
    fill(bench, queue, bench.scale.tasks)
    assert free_capacity(bench, queue) == 0
    monkeypatch.setattr("raftq.protocol.limits.TASKS_LIVE_MAX", bench.scale.tasks)
    monkeypatch.setattr("raftq.selftest.bench.backlog._HEADROOM_TASKS", 30)
    assert free_capacity(bench, queue) == 30
    asked = ("queue", queue, "--json", "--address", bench.cluster.addresses)
    assert json.loads(raftq_inside(*asked).out)["counts"]["ready"] == bench.scale.tasks - 30


@pytest.mark.extended
def test_tasks_with_keys_stay_within_their_resident_sizes(tmp_path, monkeypatch):
    monkeypatch.setattr("raftq.selftest.bench.task_memory._TASKS_MAX", 300_000)
    bytes_max = {"one of 1,000 fair keys": 700, "a unique key": 950}
    kinds = [kind for kind in KEY_KINDS if kind.label in bytes_max]
    with opened_cluster(tmp_path, Scale(nodes=1)) as single:
        for kind in kinds:
            running, restarted = (sample.value for sample in task_memory(single, [kind]))
            assert 400 < running <= bytes_max[kind.label]
            assert 400 < restarted <= bytes_max[kind.label]


@pytest.mark.extended
def test_worker_that_cannot_start_fails_the_measurement(
    bench: BenchCluster, capfd: pytest.CaptureFixture[str]
) -> None:
    settings = WorkerSettings(target="raftq.selftest.bench.app:missing")
    with (
        pytest.raises(RuntimeError, match="did not become ready"),
        running_worker(settings, bench.cluster.addresses),
    ):
        pass
    assert "missing" in capfd.readouterr().err


@pytest.mark.extended
def test_worker_process_always_exits_with_its_measurement(bench: BenchCluster) -> None:
    seen: list[int] = []
    settings = WorkerSettings(target="raftq.selftest.bench.app:app", log_level="warning")
    with running_worker(settings, bench.cluster.addresses) as process:
        seen.append(process)
    with (
        pytest.raises(RuntimeError, match="the case failed"),
        running_worker(settings, bench.cluster.addresses) as process,
    ):
        seen.append(process)
        raise RuntimeError("the case failed")
    assert [each for each in seen if exists(each)] == []


@pytest.mark.extended
def test_worker_that_does_not_drain_its_backlog_fails_the_measurement(
    bench: BenchCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftq.selftest.bench.framework._TURN_SECONDS", 0.0)
    with pytest.raises(RuntimeError, match="end of its backlog"):
        list(worker_backlog(bench))


@pytest.mark.extended
@pytest.mark.parametrize("role", ["enqueue", "pace"])
def test_rejected_load_reports_the_reason(
    bench: BenchCluster, role: str, capfd: pytest.CaptureFixture[str]
) -> None:
    load = replace(bench.load(role, "no queue has a space"), rate=10)
    with pytest.raises(RuntimeError, match="its message is above"):
        bench.perform(load)
    words = capfd.readouterr().err
    assert words.startswith(f"{role}: ") and "Traceback" not in words


@pytest.mark.extended
def test_group_that_times_out_is_reported_without_a_traceback(tmp_path, monkeypatch):
    def time_out(*_):
        raise CommitTimeout("n1 did not answer in time")

    monkeypatch.setattr("raftq.selftest.bench.groups.spread_load", time_out)
    options = ("--case", "groups-cpu", "--nodes", "1", "--folder", str(tmp_path))
    ended = bench_inside(*TINY, *options)
    assert ended.code == 1
    assert "n1 did not answer in time; this machine may be too slow" in ended.err
