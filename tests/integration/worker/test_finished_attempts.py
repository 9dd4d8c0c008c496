"""A finished attempt keeps neither arguments nor local variables, even without the collector."""

import shutil
from contextlib import closing, suppress
from pathlib import Path

import pytest
from tests.integration.worker.command import WorkerCommand
from tests.support.real_nodes.clusters import wait_until

from raftq import App, TaskFailed
from raftq.local_cluster import LocalCluster

pytestmark = pytest.mark.slow

# Each ending has a part of the error that proves that the task has ended in that way.
COMMON_ENDINGS = {
    "success": None,
    "failure": "ValueError",
    "retry": None,
    "timeout": "time limit",
    "cancellation": "cancelled",
}
ENDINGS = {
    "task": COMMON_ENDINGS | {"caught error of the client": None, "feed": None},
    "batch": COMMON_ENDINGS | {"failed item": "ValueError"},
    "durable": {
        "step": None,
        "suspension": None,
        "failed step": "ValueError",
        "caught step": None,
        "inner step": None,
        "retried step": "ValueError",
        "step timeout": "StepTimeout",
        "invalid step": "InvalidStep",
        "wait timeout": "WaitTimeout",
        "failed child": "ValueError",
    },
}


@pytest.fixture(scope="module")
def worker(tmp_path_factory):
    directory = tmp_path_factory.mktemp("retaining")
    shutil.copy(Path(__file__).with_name("retaining_app.py"), directory)
    with LocalCluster(directory / "nodes", size=1) as cluster:
        command = WorkerCommand(directory, cluster.addresses)
        command.start("retaining_app:app", "--children", "1", "--lease", "3s")
        try:
            yield command
        finally:
            command.end()


@pytest.fixture(scope="module")
def send(worker):
    """Provide a function that enqueues by name, because importing the App would affect the test."""

    def stub(*arguments): ...

    def enqueue(name, *arguments, **options):
        task = app.tasks.get(name) or app.task(name=name, max_attempts=2, backoff="1ms")(stub)
        return task.options(**options).enqueue(*arguments)

    with closing(App(worker.addresses)) as app:
        yield enqueue


@pytest.mark.parametrize(
    ("kind", "ending"), [(kind, ending) for kind in ENDINGS for ending in ENDINGS[kind]]
)
@pytest.mark.parametrize("execution", ["thread", "async", "process"])
def test_finished_attempt_keeps_nothing(worker, send, execution, kind, ending):
    places = ["process", "thread"] if execution == "process" else ["thread"]
    for place in places:
        send(f"reset-{place}").result("60s")
    name, argument = f"{kind}-{execution}", {"label": "argument"}
    options = {"timeout": "50ms", "max_attempts": 1} if ending == "timeout" else {}
    if kind == "batch":
        job = send(name, {"ending": ending, "argument": argument}, queue=execution, **options)
    else:
        job = send(name, ending, argument, **options)
    if ending == "cancellation":
        wait_until((worker.directory / str(job.id)).exists)
        job.cancel()
    if error := ENDINGS[kind][ending]:
        with pytest.raises(TaskFailed, match=error):
            job.result("60s")
    else:
        job.result("60s")

    def survivors():
        return [label for place in places for label in send(f"survivors-{place}").result("60s")]

    with suppress(TimeoutError):
        wait_until(lambda: not survivors(), 10)
    assert survivors() == []
