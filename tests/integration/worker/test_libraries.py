"""A function gives the same result in every kind of task as in a script, in comparable memory."""

import json
import shutil
import subprocess
import sys
import threading
from contextlib import closing
from http.server import HTTPServer

import pytest
from tests.integration.worker import library_functions
from tests.integration.worker.command import WorkerCommand
from tests.integration.worker.library_functions import CALLS, MIB, Files, measure
from tests.support.real_nodes.clusters import ENVIRONMENT

from raftq import App, TaskFailed
from raftq.local_cluster import LocalCluster

pytestmark = [pytest.mark.slow, pytest.mark.fresh_processes]

APP = """
import asyncio
from library_functions import call
from raftq import App, current

app = App()
app.task(name="thread", queue="thread")(call)
app.task(name="process", queue="process", execution="process")(call)

@app.task(name="async", queue="async")
async def on_loop(name: str) -> str:
    if name in ("asyncio_run", "anyio_run"):  # No coroutine can start another event loop.
        return await asyncio.to_thread(call, name)
    return call(name)

@app.durable(name="step", queue="step")
def in_step(name: str) -> str:
    return current().step("call", call, name)

@app.batch(name="batch", queue="batch", size=2, wait="1ms")
def in_batch(names: list[str]) -> list[str]:
    return [call(name) for name in names]
"""
KINDS = ("thread", "async", "process", "step", "batch")


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    path = tmp_path_factory.mktemp("libraries")
    shutil.copy(library_functions.__file__, path)
    (path / "shop.py").write_text(APP)
    with HTTPServer(("127.0.0.1", 0), Files) as server, pytest.MonkeyPatch.context() as patch:
        patch.setitem(ENVIRONMENT, "MPLCONFIGDIR", str(path))
        (path / "url").write_text(f"http://127.0.0.1:{server.server_port}")
        threading.Thread(target=server.serve_forever).start()
        yield path
        server.shutdown()


@pytest.fixture(scope="module")
def in_script(directory):
    command = [sys.executable, "library_functions.py"]
    return json.loads(subprocess.check_output(command, cwd=directory, env=ENVIRONMENT))


@pytest.fixture(scope="module")
def tasks(directory):
    def stub(name: str) -> str: ...

    with LocalCluster(directory / "nodes", size=1) as nodes, closing(App(nodes.addresses)) as app:
        worker = WorkerCommand(directory, nodes.addresses)
        worker.start("shop:app", "--children", "1")
        try:
            yield {kind: app.task(name=kind, queue=kind, max_attempts=1)(stub) for kind in KINDS}
        finally:
            worker.end()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("function", CALLS)
def test_function_behaves_as_in_a_script(in_script, tasks, function, kind):
    def run(name):
        job = tasks[kind].enqueue(name)
        try:
            return job.result("120s")
        except TaskFailed:
            return job.status().errors[-1].splitlines()[0]

    expected, script_bytes = in_script[function.__name__]
    outcomes, worker_bytes = measure(function, run)
    assert outcomes == expected
    assert worker_bytes <= 2 * script_bytes + MIB
