"""The script and the crontab line of docs/operating/monitoring.md, against a secured node."""

import json
import re
import shutil
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
from tests.support.documentation.manual import Page
from tests.support.real_nodes.secured import SecuredCluster, make_token

from raftq.client import Client

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not all(map(shutil.which, ["curl", "jq", "flock"])), reason="tests/install-tools.sh"
    ),
]
MANUAL = Page("operating/monitoring.md")
HEARTBEAT = "heartbeat"


class Receiver(BaseHTTPRequestHandler):
    def do_GET(self):
        self.record(HEARTBEAT, 200)

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.record(body["text"], self.server.webhook_status)

    def record(self, message, status):
        self.server.messages.append(message)
        self.send_response(status)
        self.end_headers()


@pytest.fixture
def receiver():
    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.fixture
def cluster(tmp_path, receiver):
    """Start a node, and follow the manual's steps with `tmp_path` as the home directory."""
    cluster = SecuredCluster(tmp_path / "nodes", size=1)
    token, line = make_token(*re.search(r"`raftq token new (.*?)`", MANUAL.text)[1].split())
    with cluster.tokens.open("a") as tokens:
        tokens.write(line + "\n")
    shutil.copy(cluster.ca, tmp_path)
    (script,) = (block for block in MANUAL.blocks("sh") if block.startswith("#!"))
    script = re.sub(r"https://[\w.]+", f"http://127.0.0.1:{receiver.server_port}", script)
    script = re.sub(r"(?<=RAFTQ_ADDRESSES=).*", cluster.addresses, script)
    script = script.replace("/opt/raftq/bin", str(Path(sys.executable).parent))
    (tmp_path / "raftq-alerts").write_text(script.replace("rq_...", token))
    (tmp_path / "raftq-alerts").chmod(0o700)
    with cluster:
        yield cluster


def test_each_change_is_posted_once_and_a_failed_run_has_no_heartbeat(cluster, receiver, tmp_path):
    def run(webhook_status=200):
        receiver.messages, receiver.webhook_status = [], webhook_status
        command = MANUAL.blocks("crontab")[0].split(maxsplit=5)[5]
        environment = {"HOME": tmp_path, "PATH": "/usr/bin:/bin"}  # As in cron.
        subprocess.run(["/bin/sh", "-c", command], env=environment, cwd=tmp_path, check=False)
        return receiver.messages

    with Client(cluster.addresses, token=cluster.token, tls_ca=cluster.ca) as client:

        def add_dead_task():
            client.enqueue("mail", b"", max_attempts=1)
            client.fail(client.lease("mail", worker="w1")[0].token, "no such user")

        assert run() == ["raftq is healthy", HEARTBEAT]
        add_dead_task()
        (rejected,) = run(webhook_status=500)
        assert "queue mail has 1 dead task" in rejected
        assert run() == [rejected, HEARTBEAT]
        add_dead_task()
        client.set_queue("mail", paused=True)  # This is only a note.
        assert run() == [HEARTBEAT]

    cluster.kill_all()
    outage, _ = run()
    assert cluster.addresses in outage
    (tmp_path / "ca.crt").unlink()
    assert run() == []
