"""A real worker records an exception that rejects assignments, and applies its retry rules."""

import pytest
from tests.integration.worker.command import WorkerCommand

from raftq import App, TaskFailed
from raftq.local_cluster import LocalCluster

APP = """
from contextlib import contextmanager
from dataclasses import dataclass
from raftq import App, DoNotRetry, Hook, current

@dataclass(frozen=True)
class Declined(DoNotRetry):
    code: int

class Hooks(Hook):
    @contextmanager
    def running(self, context):
        yield

app = App(hooks=[Hooks()], backoff=0)

def plain(code: int) -> None:
    raise Declined(code)

def batch(codes: list[int]) -> None:
    plain(codes[0])

def step(code: int) -> None:
    current().step("charge", plain, code)

async def aplain(code: int) -> None:
    plain(code)

async def abatch(codes: list[int]) -> None:
    plain(codes[0])

async def astep(code: int) -> None:
    await current().astep("charge", plain, code)

for execution in ("thread", "process", "async"):
    is_async = execution == "async"
    app.task(name=f"plain-{execution}", execution=execution)(aplain if is_async else plain)
    app.batch(name=f"batch-{execution}", execution=execution, size=1)(abatch if is_async else batch)
    app.durable(name=f"step-{execution}", execution=execution)(astep if is_async else step)
"""


@pytest.fixture(scope="module")
def app(tmp_path_factory):
    directory = tmp_path_factory.mktemp("frozen")
    (directory / "shop.py").write_text(APP)
    with LocalCluster(directory / "nodes", size=1) as cluster, App(cluster.addresses) as app:
        worker = WorkerCommand(directory, cluster.addresses)
        try:
            worker.start_and_wait("shop:app", "--children", "1")
            yield app
        finally:
            worker.end()


@pytest.mark.parametrize("form", ["plain", "batch", "step"])
@pytest.mark.parametrize("execution", ["thread", "process", "async"])
def test_frozen_exception_ends_the_task_at_once(app, execution, form):
    job = app.task(name=f"{form}-{execution}")(lambda code: None).enqueue(7)
    with pytest.raises(TaskFailed) as failed:
        job.result("20s")
    status = job.status()
    assert (failed.value.remote_type, status.failures, status.crashes) == ("shop.Declined", 1, 0)
