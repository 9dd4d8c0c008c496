"""A worker runs its tasks whatever an App or a task does to the process, or explains why not."""

import shutil
import signal
from uuid import uuid4

import pytest
from tests.integration.worker.command import WorkerCommand
from tests.support.processes import is_running
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until

from raftq import App, TaskFailed
from raftq.local_cluster import LocalCluster

APP = """
import asyncio, contextlib, os, sqlite3, subprocess, sys, time
from raftq import App, Hook, current

class Shared(Hook):
    @contextlib.contextmanager
    def working(self, place):
        os.environ.setdefault("FIRST_PLACE", place)
        with contextlib.ExitStack() as stack:
            HOOK
            yield

shared = Shared()
app = App(hooks=[shared])

def evaluate(code: str):
    *statements, expression = code.splitlines()
    exec("\\n".join(statements), globals())
    return eval(expression)

async def on_loop(code: str):
    value = evaluate(code)
    return await value if asyncio.iscoroutine(value) else value

async def hang_on_loop():
    program = await asyncio.create_subprocess_exec("sleep", "600")
    current().extend("1ms")
    await program.wait()

def hang():
    program = subprocess.Popen(["sleep", "600"])
    current().extend("1ms")
    program.wait()

app.task(name="async", queue="QUEUE-async")(on_loop)
for kind in ("thread", "process"):
    app.task(name=kind, queue=f"QUEUE-{kind}", execution=kind)(evaluate)
"""
KINDS = ("async", "thread", "process")
GEVENT = "from gevent import monkey; monkey.patch_all()"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as running:
        yield running


class Interpreter(WorkerCommand):
    """A worker whose tasks evaluate code."""

    def __init__(self, directory, addresses):
        super().__init__(directory, addresses)
        self.queue, self.app = uuid4().hex, App(addresses)
        for kind in KINDS:
            self.app.task(name=kind, queue=f"{self.queue}-{kind}", max_attempts=1)(lambda code: 0)

    def serve(self, *options, prelude="", hook="pass"):
        source = prelude + APP.replace("QUEUE", self.queue).replace("HOOK", hook)
        (self.directory / "shop.py").write_text(source)
        self.start("shop:app", *options)

    def enqueue(self, kind, code):
        return self.app.tasks[kind].enqueue(code)

    def evaluate(self, kind, code):
        return self.enqueue(kind, code).result("60s")

    def exceed_time_limit(self, kind):
        with pytest.raises(TaskFailed, match="TimeLimitExceeded"):
            self.evaluate(kind, "hang_on_loop()" if kind == "async" else "hang()")

    def stop(self):
        self.send(signal.SIGTERM)
        return self.wait()


@pytest.fixture
def worker(cluster, tmp_path, monkeypatch):
    monkeypatch.delitem(ENVIRONMENT, "PYTHONUNBUFFERED", raising=False)
    made = Interpreter(tmp_path, cluster.addresses)
    yield made
    made.end()
    made.app.close()


def test_child_starts_and_prints_whatever_a_task_has_changed(worker, tmp_path):
    worker.serve()
    for kind in ("async", "thread"):
        worker.evaluate(kind, f"print('printed by {kind}')")
        assert f"printed by {kind}" in worker.log
    changes = """
os.mkdir("scratch"); os.chdir("scratch"); os.rmdir("../scratch")
os.environ.clear(); os.environ["PYTHONHOME"] = sys.executable = "/missing"
sys.path.clear(); sys.argv.clear(); import socket; socket.setdefaulttimeout(60)
sys.stdout.close(); sys.stderr.close(); os.close(0); os.close(1)
1 / 0"""
    with pytest.raises(TaskFailed, match="ZeroDivisionError"):
        worker.evaluate("thread", changes)
    wait_until(lambda: worker.events("task_dead"))
    state = worker.evaluate("process", "[os.getcwd(), os.environ['FIRST_PLACE']]")
    assert state == [str(tmp_path), "worker"]
    assert worker.evaluate("process", "os.getpid()") == worker.evaluate("process", "os.getpid()")
    worker.enqueue("process", "print('last', 'words')\nos.kill(os.getpid(), 9)")
    wait_until(lambda: "last words" in worker.log)


@pytest.mark.slow
def test_child_follows_a_renamed_directory(worker, tmp_path):
    worker.serve()
    worker.evaluate("thread", "1")
    renamed = tmp_path.rename(tmp_path.with_suffix(".old"))
    shutil.copytree(renamed, tmp_path)
    assert worker.evaluate("process", "os.getcwd()") == str(renamed)


def test_slow_child_is_logged_and_delays_neither_cancellation_nor_shutdown(worker):
    worker.serve(
        *("--drain", "100ms", "--lease", "3s", "--max-child-tasks", "1"),
        prelude="from raftq.worker.executors import processes\nprocesses._SLOW_START_SECONDS = 0.1",
        hook="while place == 'child' and not os.path.exists('gate'): time.sleep(0.02)",
    )

    def slow_children():
        return {event["pid"] for event in worker.events("child_process_starts_slowly")}

    job = worker.enqueue("process", "os.remove('gate')")
    wait_until(slow_children)
    worker.open_gate()
    job.result("60s")
    job = worker.enqueue("process", "1")
    wait_until(lambda: len(slow_children()) == 2)
    job.cancel()
    wait_until(lambda: not any(map(is_running, slow_children())))
    job = worker.enqueue("process", "1")
    wait_until(lambda: len(slow_children()) == 3)
    assert worker.stop() == 0
    assert (job.status().state, job.status().crashes) == ("ready", 0)


def test_subprocess_of_a_hook_outlives_interrupted_tasks(worker):
    worker.serve(
        hook="self.cat = stack.enter_context(subprocess.Popen('cat', stdin=subprocess.PIPE)); "
        "stack.callback(sqlite3.connect(':memory:').close)"
    )
    for kind in ("async", "thread"):
        worker.exceed_time_limit(kind)
        event = worker.events("subprocesses_stopped")[-1]
        assert event["task_name"] == kind and not is_running(*event["pids"])
        assert worker.evaluate(kind, "shared.cat.poll()") is None
    assert worker.stop() == 0


@pytest.mark.slow
def test_every_kind_of_task_runs_with_uvloop(worker):
    worker.serve(
        prelude="import asyncio, uvloop; asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())"
    )
    assert worker.evaluate("async", "isinstance(asyncio.get_running_loop(), uvloop.Loop)")
    for kind in KINDS:
        worker.exceed_time_limit(kind)
    assert worker.stop() == 0
    assert not worker.events("left_behind")


@pytest.mark.slow
@pytest.mark.parametrize("place", ["prelude", "hook"])
@pytest.mark.parametrize("options", ["()", "(thread=False)"])
def test_patched_threads_or_queues_are_rejected_before_the_first_lease(worker, place, options):
    job = worker.enqueue("thread", "1")
    worker.serve(**{place: GEVENT.replace("()", options)})
    assert worker.wait() == 2
    assert "raftq: gevent" in worker.log
    assert job.status().attempts == 0


@pytest.mark.slow
def test_patched_threads_are_accepted_for_process_tasks(worker):
    worker.serve("-q", f"{worker.queue}-process", prelude=GEVENT)
    assert worker.evaluate("process", "1") == 1
    worker.exceed_time_limit("process")
    assert worker.stop() == 0


@pytest.mark.slow
@pytest.mark.extended
def test_patch_of_grequests_is_accepted_with_a_warning(worker):
    worker.serve(prelude=GEVENT.replace("()", "(thread=False, select=False)"))
    assert worker.evaluate("thread", "1") == 1
    assert worker.events("queue_module_patched")


@pytest.mark.slow
@pytest.mark.extended
def test_patch_that_spares_threads_is_accepted(worker):
    worker.serve(
        prelude=GEVENT.replace("()", "(thread=False, queue=False, subprocess=False, os=False)")
    )
    for kind in KINDS:
        assert worker.evaluate(kind, "subprocess.call('true')") == 0
        assert worker.evaluate("async", "asyncio.wait_for(asyncio.to_thread(int), 20)") == 0
    assert worker.stop() == 0


@pytest.mark.slow
@pytest.mark.extended
def test_tasks_continue_after_one_has_patched_threads(worker, tmp_path):
    (tmp_path / "patches.py").write_text(GEVENT)
    worker.serve()
    worker.evaluate("process", "import patches\n1")
    worker.evaluate("thread", f"{GEVENT}\n1")
    worker.exceed_time_limit("process")
    waiting = worker.enqueue("thread", "while not os.path.exists('gate'): time.sleep(0.02)\n1")
    *jobs, needs_child = [waiting, *(worker.enqueue(kind, "1") for kind in KINDS)]
    wait_until(lambda: "gevent" in str(worker.events("run_given_back")))
    assert needs_child.status().failures == 0
    wait_until(lambda: worker.events("thread_not_started"))
    worker.open_gate()
    assert worker.app.gather(jobs, "60s") == [1] * 3
