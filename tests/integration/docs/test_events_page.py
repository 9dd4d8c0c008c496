"""docs/reference/events.md: its programs print the documented output, and its tables are true."""

import json
import re
import subprocess
import sys
from collections.abc import Generator
from pathlib import Path
from urllib.request import urlopen

import pytest
from tests.support.documentation.manual import ROOT, Page, documented_output
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT, raftq_inside
from tests.support.strict_python import STRICT_PYTHON, problems

from raftq.client import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol import limits
from raftq.protocol.events import TaskEvent
from raftq.server.events import hub

PAGE = Page("reference/events.md")
LINE = re.compile(
    r"20\d\d-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3}[+-]\d\d:\d\d  \d+-\d+ +(\w+) +(\w+)  [0-9a-f-]{36}"
)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Generator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as running:
        yield running


@pytest.mark.parametrize("program", PAGE.programs, ids=range(len(PAGE.programs)))
def test_each_program_prints_the_documented_output(cluster: LocalCluster, program: str) -> None:
    program = program.replace("127.0.0.1:7601", cluster.addresses)
    ended = Program.run(
        [*STRICT_PYTHON, "-c", program],
        env=ENVIRONMENT | {"RAFTQ_ADDRESSES": cluster.addresses},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (ended.returncode, problems(ended.stderr)) == (0, "")
    assert ended.stdout.splitlines() == documented_output(program)


def test_the_programs_are_formatted(tmp_path: Path) -> None:
    assert PAGE.programs
    for number, program in enumerate(PAGE.programs):
        (tmp_path / f"program{number}.py").write_text(program)
    ruff = [sys.executable, "-m", "ruff", "format", "--check", "--config", ROOT / "pyproject.toml"]
    ended = subprocess.run([*ruff, "."], cwd=tmp_path, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr


def test_events_tail_output_matches_the_page(cluster: LocalCluster) -> None:
    shown = re.findall(r"^20\d\d-.*$", PAGE.text, re.M)
    with Client(cluster.addresses) as client:
        client.enqueue("shell", b"x")
        (lease,) = client.lease("shell", worker="w")
        client.ack(lease.token)
    words = ("events", "tail", "--queue", "shell", "--after", "0", "--count", "3")
    printed = raftq_inside(*words, RAFTQ_ADDRESSES=cluster.addresses).out.splitlines()
    for lines, queue in ((shown, "mail"), (printed, "shell")):
        found = [LINE.fullmatch(line) for line in lines]
        assert [each and each.groups() for each in found] == [
            (state, queue) for state in ("ready", "leased", "done")
        ]


def test_every_field_of_an_event_is_explained() -> None:
    table = PAGE.text.partition("| field | meaning |")[2].partition("\n\n")[0]
    assert re.findall(r"`(\w+)`", table) == list(TaskEvent.__struct_fields__)


def test_the_table_of_limits_has_the_real_values() -> None:
    values = re.findall(r"^\| [^|]+ \| ([\d,]+) \|$", PAGE.text, re.M)
    assert [int(value.replace(",", "")) for value in values] == [
        limits.EVENTS_KEPT_MAX,
        round(hub._EVENTS_PER_ROUND / hub._ROUND_SECONDS),  # pyright: ignore[reportPrivateUsage]
        limits.SUBSCRIPTIONS_MAX,
        limits.SUBSCRIPTIONS_PER_CLIENT_MAX,
        limits.EVENTS_STALL_MS // 1_000,
    ]


def test_the_http_stream_starts_with_a_position_and_sends_json(cluster: LocalCluster) -> None:
    with Client(cluster.addresses) as client, client.events(queue="sse") as events:
        task = client.enqueue("sse", b"x")
        index = next(events).index
    url = f"http://{cluster.nodes[0].http}/v1/events?queue=sse&position={index - 1}"
    with urlopen(url, timeout=20) as response:
        *head, data = [response.readline().decode().strip() for _ in range(5)]
    assert head == ["retry: 1000", f"id: {index - 1}", "", f"id: {index}-0"]
    event = json.loads(data.removeprefix("data: "))
    assert list(event) == list(TaskEvent.__struct_fields__)
    assert (event["task_id"], event["state"]) == (str(task.uuid), "ready")
