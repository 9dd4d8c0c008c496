"""`app.run_without_cluster()`: a development server needs no nodes and no worker."""

import asyncio
import logging
import subprocess
import sys
import threading

import pytest
from tests.support.strict_python import STRICT_PYTHON, problems

from raftq.app.testing.without_cluster import WithoutCluster
from raftq.client import InvalidRequest
from raftq.worker import App, RetryLater, current


@pytest.fixture(autouse=True)
def stop_background_threads(monkeypatch):
    """Stop the thread after the test, because it would poll until the process exits."""
    sessions, start = [], WithoutCluster.start
    monkeypatch.setattr(WithoutCluster, "start", lambda self: sessions.append(self) or start(self))
    yield
    for each in sessions:
        each._stopped.set()
    for thread in threading.enumerate():
        if thread.name == "raftq-without-cluster":
            thread.join(20)
            assert not thread.is_alive()
    for each in sessions:
        each.__exit__()


def test_tasks_run_in_this_process_as_they_fall_due(caplog: pytest.LogCaptureFixture) -> None:
    app = App("127.0.0.1:1")
    ran: list[str] = []

    @app.task(backoff="10ms")
    def again(word: str) -> str:
        if current().attempt == 1:
            raise RetryLater("not yet", "50ms")
        return word

    @app.task
    async def double(number: int) -> int:
        await asyncio.sleep(0)
        return 2 * number

    @app.schedule(every="1s")
    @app.task
    def tick() -> None:
        ran.append("tick")

    with caplog.at_level(logging.WARNING):
        app.run_without_cluster()
    assert "without_cluster" in caplog.messages
    assert again.enqueue("yes").result("10s") == "yes"
    assert double.options(delay="50ms").enqueue(4).result("10s") == 8
    assert asyncio.run(double.enqueue(5).aresult("10s")) == 10
    assert tick.enqueue().result("10s") is None and ran
    with pytest.raises(InvalidRequest, match="already"):
        app.run_without_cluster()


ENDS_SLOWLY = """
import atexit, time
atexit.register(time.sleep, 0.3)
from raftq import App
app = App()

@app.task(name="work")
def work():
    time.sleep(0.05)

app.run_without_cluster()
[work.enqueue() for _ in range(20)][0].result()
"""


def test_exiting_while_tasks_run_prints_no_traceback() -> None:
    ended = subprocess.run([sys.executable, "-c", ENDS_SLOWLY], capture_output=True, text=True)
    assert ended.returncode == 0 and "Traceback" not in ended.stderr, ended.stderr


ENDS_WITH_A_LOOP = """
import asyncio, sys, threading, time
from raftq import App
app, started = App(), threading.Event()

@app.task(name="use_loop")
async def use_loop():
    await asyncio.to_thread(int)

@app.task(name="work")
def work(seconds: float):
    started.set()
    time.sleep(seconds)

app.run_without_cluster()
use_loop.enqueue().result()
for _ in range(int(sys.argv[1])):
    work.enqueue(float(sys.argv[2]))
if int(sys.argv[1]):
    started.wait()
"""


@pytest.mark.parametrize(("tasks", "seconds"), [(0, 0), (20, 0.05), (1, 3_600)])
def test_the_process_exits_cleanly_with_or_without_unfinished_tasks(tasks, seconds) -> None:
    command = [*STRICT_PYTHON, "-c", ENDS_WITH_A_LOOP, str(tasks), str(seconds)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=90)
    assert (ended.returncode, problems(ended.stderr)) == (0, "without_cluster\n")
