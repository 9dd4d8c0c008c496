"""`raftq dev MODULE:APP` runs a worker for the App on its own cluster, and stops it first."""

import json
import os
import signal
from pathlib import Path

import pytest
from tests.support.ports import free_base_port
from tests.support.processes import exists
from tests.support.real_nodes.clusters import raftq, start_raftq, wait_until

from raftq import App

MAIL = """
import os, pathlib, time
from raftq import App

app = App({addresses})
print("imported")

@app.task
def send() -> str:
    return {greeting!r}

@app.task
def wait_for_release() -> None:
    pathlib.Path("pids").write_text(f"{{os.getpid()}} {{os.getppid()}}")
    while not pathlib.Path("release").exists():
        time.sleep(0.05)
    pathlib.Path("finished").touch()
"""


def write_app(greeting="hello", addresses=""):
    Path("mail.py").write_text(MAIL.format(greeting=greeting, addresses=addresses))


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_app()


def dev_arguments(*arguments):
    return ["dev", *arguments, "--nodes", "1", "--base-port", str(free_base_port())]


@pytest.fixture
def dev():
    """The process and an App of its cluster, started from a shell set up for another cluster."""
    elsewhere = {"RAFTQ_ADDRESSES": "127.0.0.1:1", "RAFTQ_TLS_CA": "missing.pem"}
    with start_raftq(*dev_arguments("mail:app", "--json"), **elsewhere) as process:
        try:
            with App(json.loads(process.stdout.readline())["addresses"]) as app:
                yield process, app
        finally:
            Path("release").touch()
            process.terminate()
            assert process.stdout.read() == "", "the App's output got between the JSON lines"


def call(app, name):
    def task() -> str | None: ...

    return app.task(name=name)(task)


def start_long_task(app):
    """Return the pids of the worker process and of its supervisor."""
    call(app, "wait_for_release").enqueue()
    wait_until(lambda: Path("pids").exists() and Path("pids").read_text(), 60)
    return [int(pid) for pid in Path("pids").read_text().split()]


def test_the_worker_runs_tasks_reloads_and_finishes_its_task_before_the_nodes_stop(dev):
    process, app = dev
    send = call(app, "send")
    assert send.enqueue().result(60) == "hello"
    write_app("good morning")
    for event in ("files_changed", "worker_ready"):
        next(line for line in process.stderr if event in line)
    assert send.enqueue().result(60) == "good morning"
    pids = start_long_task(app)
    process.send_signal(signal.SIGINT)
    next(line for line in process.stderr if "worker_stops" in line)
    assert send.enqueue().created
    Path("release").touch()
    assert process.wait(60) == 0 and Path("finished").exists()
    assert not any(map(exists, pids))


def test_a_second_interrupt_ends_a_busy_worker(dev):
    process, app = dev
    pids = start_long_task(app)
    process.send_signal(signal.SIGINT)
    next(line for line in process.stderr if "worker_stops" in line)
    process.send_signal(signal.SIGINT)
    process.wait(60)
    assert not any(map(exists, pids))


def test_the_cluster_outlives_its_worker(dev):
    process, app = dev
    _, supervisor = start_long_task(app)
    Path("release").touch()
    os.kill(supervisor, signal.SIGTERM)
    next(line for line in process.stderr if "the worker exited with status 0" in line)
    assert call(app, "send").enqueue().status().state == "ready"


def test_the_instructions_have_the_dashboard_and_name_the_worker():
    with start_raftq(*dev_arguments("mail")) as process:
        try:
            next(line for line in process.stdout if line.startswith("Dashboard: http://127.0.0.1:"))
            next(line for line in process.stdout if line.startswith("A worker runs mail"))
        finally:
            process.terminate()
            process.communicate(timeout=60)


@pytest.mark.parametrize(
    ("target", "addresses", "words"),
    [
        ("mial:app", "", "there is no module 'mial'"),
        ("mail:app", "'127.0.0.1:1'", "connects to 127.0.0.1:1, not to the cluster of `raftq dev`"),
        ("mail:app", "'./other.url'", "connects to 127.0.0.1:1, not to the cluster of `raftq dev`"),
    ],
)
def test_an_app_that_cannot_use_the_cluster_is_rejected(target, addresses, words):
    write_app(addresses=addresses)
    Path("other.url").write_text("raftq://127.0.0.1:1")
    ended = raftq(*dev_arguments(target))
    assert (ended.code, ended.out) == (2, "")
    assert words in " ".join(ended.err.split()) and ended.err.count("raftq: ") == 1
