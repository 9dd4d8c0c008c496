"""docs/guide/hooks.md: its App traces tasks of every kind, with the documented attributes."""

import json
import re
import signal
from itertools import pairwise
from typing import Any

import pytest
from tests.integration.worker.command import WorkerCommand
from tests.support.documentation.manual import Page
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT
from tests.support.strict_python import STRICT_PYTHON, problems

from raftq.local_cluster import LocalCluster

TASKS = """

@app.task(queue="orders")
async def place_order(address: str) -> str:
    job = await send_mail.aenqueue(address)
    return str(job.id)


@app.task(queue="mail")
def send_mail(address: str) -> str:
    return f"sent to {address}"


@app.task(queue="reports", execution="process")
def report(month: int) -> int:
    return month * 100
"""
PRODUCER = """
from traced import app, place_order, report

order, month = place_order.enqueue("a@example.org"), report.enqueue(7)
print([app.job(order.result("30s")).result("30s"), month.result("30s")])
"""


def spans(text: str) -> list[dict[str, Any]]:
    """Return the spans that the console exporter has printed between other lines."""
    found: list[dict[str, Any]] = []
    for begin in re.finditer(r"^\{$", text, re.M):
        found.append(json.JSONDecoder().raw_decode(text, begin.start())[0])
    return found


def named(found: list[dict[str, Any]], name: str) -> dict[str, Any]:
    (one,) = [each for each in found if each["name"] == name]
    return one


@pytest.fixture(scope="module")
def printed(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    """The spans that the producer and the worker of the page have printed."""
    directory = tmp_path_factory.mktemp("traced")
    (directory / "traced.py").write_text(Page("guide/hooks.md").files["traced.py"] + TASKS)
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as cluster:
        worker = WorkerCommand(directory, cluster.addresses)
        try:
            worker.start_and_wait("traced:app")
            producer = Program.run(
                [*STRICT_PYTHON, "-c", PRODUCER],
                cwd=directory,
                env=ENVIRONMENT | {"RAFTQ_ADDRESSES": cluster.addresses},
                capture_output=True,
                text=True,
                timeout=60,
            )
            assert (producer.returncode, problems(producer.stderr)) == (0, "")
            assert producer.stdout.startswith("['sent to a@example.org', 700]\n")
            worker.send(signal.SIGTERM)
            assert worker.wait() == 0
        finally:
            worker.end()
        return spans(producer.stdout) + spans(worker.log)


def test_a_trace_goes_through_processes_and_tasks(printed: list[dict[str, Any]]) -> None:
    path = [
        named(printed, name)
        for name in ("send orders", "process orders", "send mail", "process mail")
    ]
    for before, after in pairwise(path):
        assert after["parent_id"] == before["context"]["span_id"]
    assert len({each["context"]["trace_id"] for each in path}) == 1


def test_a_child_process_exports_its_spans_when_the_worker_ends(
    printed: list[dict[str, Any]],
) -> None:
    sent, processed = named(printed, "send reports"), named(printed, "process reports")
    assert processed["parent_id"] == sent["context"]["span_id"]
    assert processed["resource"]["attributes"]["service.name"] == "shop"


def test_the_reference_has_every_attribute(printed: list[dict[str, Any]]) -> None:
    used = {name for span in printed for name in span["attributes"]}
    table = {
        name
        for row in re.findall(r"^\| (`[a-z._, `]+`) \|", Page("reference/events.md").text, re.M)
        for name in re.findall(r"`([\w.]+\.[\w.]+)`", row)
    }
    rare = {"messaging.batch.message_count", "error.type"}
    assert table == used | rare
