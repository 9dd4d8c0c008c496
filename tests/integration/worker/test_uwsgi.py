"""An App that was used before a fork in C, which runs no fork handlers, works in each child."""

import json
import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from urllib.request import urlopen
from uuid import UUID

import pytest
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT

from raftq.local_cluster import LocalCluster

APP = """
import ctypes, json, os, time
from raftq import App, InvalidRequest

app = App()
task = app.task(name="warm")(lambda: None)
for _ in range(10):  # This also opens a direct connection.
    task.enqueue()

def application(environ, start_response):
    start_response("200 OK", [])
    return [json.dumps([os.getpid(), str(task.enqueue().id)]).encode()]
"""
FORKS = """
client = app.new_client()
client.new_id()

def rejection():
    try:
        client.queues()
    except InvalidRequest as error:
        return error

new_ids = [lambda: client.new_id().hex(), lambda: task.enqueue().id]
for first_use in [*new_ids, *new_ids, rejection, app.close]:
    time.sleep(0.01)  # Within a millisecond, an id would count up from the previous one.
    if not ctypes.PyDLL(None).fork():
        print(first_use(), flush=True)
        os._exit(0)
    os.wait()
task.enqueue()
"""


@pytest.fixture(scope="module")
def environment(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as cluster:
        yield ENVIRONMENT | {"RAFTQ_ADDRESSES": cluster.addresses}


def test_forks_without_handlers_share_neither_randomness_nor_connections(environment):
    # A thread that asks for the GIL during such a fork would deadlock the child's interpreter.
    program = "import sys; sys.setswitchinterval(60)" + APP + FORKS
    finished = Program.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=60
    )
    assert finished.returncode == 0, finished.stderr
    *ids, rejection, _ = finished.stdout.splitlines()
    assert len({UUID(task_id).bytes[6:] for task_id in ids}) == 4
    assert "before a fork" in rejection


def test_app_leaves_no_thread_in_a_master_without_thread_support(environment):
    master = "import sys, types; sys.modules['uwsgi'] = types.SimpleNamespace(worker_id=lambda: 0)"
    program = master + APP + "import threading; assert threading.active_count() == 1"
    Program.run([sys.executable, "-c", program], env=environment, timeout=60, check=True)


@pytest.mark.slow
def test_uwsgi_serves_requests_without_lazy_apps(environment, tmp_path):
    (tmp_path / "shop.py").write_text(APP)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = f"--http-socket fd://{listener.fileno()} --module shop --master -p 2 --threads 4"
        options += " --py-call-uwsgi-fork-hooks"  # The manual requires it for enqueues at import.
        server = subprocess.Popen(
            [Path(sys.executable).with_name("uwsgi"), *options.split()],
            cwd=tmp_path,
            env=environment,
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )

        def request(_):
            with urlopen(f"http://127.0.0.1:{listener.getsockname()[1]}", timeout=30) as reply:
                return json.load(reply)[1]

        try:
            with ThreadPoolExecutor(16) as threads:
                assert len(set(threads.map(request, range(32)))) == 32
        finally:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()
