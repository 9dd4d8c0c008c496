"""The commands of docs/operating/command-line.md work in order, and print what the page shows."""

import re
import subprocess
import sys
from pathlib import Path

from tests.support.documentation.manual import Page
from tests.support.real_nodes.clusters import ENVIRONMENT
from tests.support.real_nodes.nodes import call

from raftq.local_cluster import LocalCluster

PAGE = Page("operating/command-line.md")
_UUID = re.compile(r"\b[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}\b")
_AGE = re.compile(r"(?:\d+m?[ms] ?)+ ago")


def add_dead_tasks(cluster: LocalCluster) -> None:
    """Create the dead tasks that the page lists."""
    leader, queue = cluster.wait_leader(), "/v1/queues/billing"
    for order, error in enumerate(("TimeoutError: no response", "KeyError: 'iban'"), 17):
        task = {"call": {"name": "charge", "args": [order]}, "attempts_max": 1}
        assert call(leader, "POST", f"{queue}/tasks", {"tasks": [task]}).status == 201
        (lease,) = call(leader, "POST", f"{queue}/leases", {"worker": "w"}).json["leases"]
        failed = call(leader, "POST", f"/v1/leases/{lease['token']}/fail", {"error": error})
        assert failed.status == 200


def normalized(text: str) -> str:
    """Remove ids, ages and column widths, which differ from run to run."""
    return " ".join(_AGE.sub("AGE", _UUID.sub("ID", text)).split())


def test_commands_of_the_page_print_the_documented_output(tmp_path: Path) -> None:
    path = f"{Path(sys.executable).parent}:{ENVIRONMENT.get('PATH', '')}"
    with LocalCluster(tmp_path / "nodes", size=1) as cluster:
        add_dead_tasks(cluster)
        finished = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", "".join(PAGE.blocks("sh"))],
            cwd=tmp_path,
            env=ENVIRONMENT | {"PATH": path, "RAFTQ_ADDRESSES": cluster.addresses},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=240,  # The commands need 13 s of CPU time, and compete with other tests.
        )
    assert (finished.returncode, finished.stderr) == (0, "")
    (documented,) = PAGE.blocks("text")
    assert normalized(documented) in normalized(finished.stdout)
