"""`raftq events tail` against a real node."""

import json
import re
import signal
from collections.abc import Generator
from pathlib import Path
from uuid import UUID, uuid4

import pytest
from tests.support.real_nodes.clusters import (
    ENVIRONMENT,
    Ended,
    raftq_inside,
    start_raftq,
    wait_until,
)

from raftq.client import Client
from raftq.local_cluster import LocalCluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as running:
        yield running


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> Generator[Client]:
    with Client(cluster.addresses) as connected:
        yield connected


def tail(cluster: LocalCluster, *arguments: str) -> Ended:
    return raftq_inside("events", "tail", *arguments, RAFTQ_ADDRESSES=cluster.addresses)


def complete_task(client: Client, queue: str) -> UUID:
    """Enqueue, lease and ack a task, and return its id."""
    task = client.enqueue(queue, b"x")
    (lease,) = client.lease(queue, worker="w")
    client.ack(lease.token)
    return UUID(bytes=task.id)


def test_each_transition_is_a_line(cluster: LocalCluster, client: Client) -> None:
    queue = f"q-{uuid4().hex}"
    task_id = complete_task(client, queue)
    printed = tail(cluster, "--after", "0", "--queue", queue, "--count", "3")
    assert (printed.code, printed.err) == (0, "")
    lines = [re.split(r"  +", line) for line in printed.out.splitlines()]
    assert [line[2:] for line in lines] == [
        [state, queue, str(task_id)] for state in ("ready", "leased", "done")
    ]
    position = lines[0][1]
    rest = tail(cluster, "--after", position, "--queue", queue, "--count", "2")
    assert rest.out.splitlines() == printed.out.splitlines()[1:]


def test_json_is_one_object_a_line(cluster: LocalCluster, client: Client) -> None:
    task_id = complete_task(client, f"q-{uuid4().hex}")
    printed = tail(cluster, "--after", "0", "--task", str(task_id), "--count", "3", "--json")
    events = [json.loads(line) for line in printed.out.splitlines()]
    assert [each["state"] for each in events] == ["ready", "leased", "done"]
    words = ("--state", "done", "--state", "dead", "--count", "1", "--json")
    found = tail(cluster, "--after", "0", "--task", str(task_id), *words)
    assert json.loads(found.out) == events[2]


def test_interrupted_tail_prints_the_position_to_resume_from(
    cluster: LocalCluster, client: Client
) -> None:
    queue = f"q-{uuid4().hex}"
    environment = ENVIRONMENT | {"RAFTQ_ADDRESSES": cluster.addresses}
    program = start_raftq("events", "tail", "--after", "0", "--queue", queue, **environment)
    try:
        complete_task(client, queue)
        assert program.stdout is not None
        lines = [program.stdout.readline() for _ in range(3)]
        program.send_signal(signal.SIGINT)
        _, words = program.communicate(timeout=20)
    finally:
        program.kill()
        program.wait()
    assert program.returncode == 130
    found = re.search(r"^resume with --after (\d+)", words, re.M)
    newest = re.split(r"  +", lines[-1])[1].partition("-")[0]
    assert found is not None and int(found[1]) >= int(newest)


@pytest.mark.parametrize("arguments", [("--after", "x"), ("--queue", "no name"), ("--count", "0")])
def test_invalid_arguments_are_a_usage_error(
    cluster: LocalCluster, arguments: tuple[str, ...]
) -> None:
    assert tail(cluster, *arguments).code == 2


def test_lost_events_come_with_advice(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, size=1, settings={"snapshot-entries": "10"}) as cluster:
        with Client(cluster.addresses) as client:
            for _ in range(10):
                complete_task(client, "q")
        wait_until((cluster.nodes[0].directory / "snapshots" / "current.snapshot").exists)
        cluster.stop()
        cluster.start()  # The node has no events from before its snapshot.
        printed = tail(cluster, "--after", "0", "--count", "1")
    assert (printed.code, printed.out) == (3, "")
    assert "events_lost" in printed.err and "without --after" in printed.err
