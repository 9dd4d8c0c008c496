"""What a task does to context variables or to logging affects neither the next nor the worker."""

import pytest
from tests.integration.worker.command import WorkerCommand
from tests.support.real_nodes.clusters import wait_until

from raftq import App, Client, RaftqError
from raftq.local_cluster import LocalCluster

APP = """
import asyncio, contextlib, contextvars, decimal, io, logging, logging.config
from raftq import App, Hook, current

tenant = contextvars.ContextVar("tenant", default="nobody")
tenant.set("import")
decimal.getcontext().prec = 5
log = logging.getLogger("shop")
MIGRATION = '''
[loggers]
keys = root
[handlers]
keys = console
[formatters]
keys =
[logger_root]
level = ERROR
handlers = console
[handler_console]
class = StreamHandler
args = (sys.stderr,)
'''

def use(name):
    seen = f"{tenant.get()} {decimal.Decimal('1234.56') + 0}"
    tenant.set(name)
    decimal.getcontext().prec = 2
    return seen

class Hooks(Hook):
    @contextlib.contextmanager
    def working(self, place):
        token = tenant.set("hook")
        yield
        tenant.reset(token)

    def failed(self, failure):
        with open("marks", "a") as file:
            print(use("failed"), file=file)

app = App(hooks=[Hooks()])

def declare(function):
    async def on_loop(value: str) -> str:
        return function(value)

    async def in_step(value: str) -> str:
        return await current().astep("step", blocking, value)

    async def in_pool(value: str) -> str:
        return await asyncio.get_running_loop().run_in_executor(None, function, value)

    def blocking(value: str) -> str:
        return function(value)

    name = function.__name__
    for kind, each in {"async": on_loop, "step": in_step, "pool": in_pool}.items():
        app.task(name=f"{name}-{kind}", max_attempts=1)(each)
    for kind in ("thread", "process"):
        app.task(name=f"{name}-{kind}", max_attempts=1, execution=kind)(blocking)

def migrate(value):
    logging.config.fileConfig(io.StringIO(MIGRATION))
    fail(value)

def fail(value):
    log.info("about %s", value)
    raise ValueError(value)

for function in (use, migrate, fail):
    declare(function)
"""


@pytest.fixture(scope="module")
def worker(tmp_path_factory):
    directory = tmp_path_factory.mktemp("shop")
    (directory / "shop.py").write_text(APP)
    with LocalCluster(directory / "nodes", size=1) as cluster:
        made = WorkerCommand(directory, cluster.addresses)
        made.start("shop:app", "--threads", "1", "--children", "1")
        try:
            yield made
            made.process.terminate()
            assert made.wait(60) == 0, "the hook can reset its variable"
        finally:
            made.end()


@pytest.fixture
def send(worker):
    """Provide a function that enqueues by name, because importing the App would affect the test."""
    app = App(worker.addresses)

    def stub(value: str) -> str: ...

    def enqueue(name, value):
        task = app.tasks.get(name) or app.task(name=name, max_attempts=1)(stub)
        return task.enqueue(value)

    yield enqueue
    app.close()


@pytest.mark.parametrize(
    ("kind", "initial"),
    [
        ("async", "import 1234.6"),
        ("step", "import 1234.6"),
        ("thread", "nobody 1234.56"),
        ("process", "hook 1234.6"),
    ],
)
def test_each_attempt_begins_with_the_variables_of_the_startup(send, kind, initial):
    assert [send(f"use-{kind}", name).result("60s") for name in "ab"] == [initial] * 2


def test_each_call_of_a_failure_hook_has_its_own_variables(send, worker):
    for value in "ab":
        send("fail-thread", value)
    wait_until(lambda: len(worker.marks()) >= 2, 60)
    assert set(worker.marks()) == {"nobody 1234.56"}


def attempt_log(client, job):
    try:
        return "".join(attempt.log or "" for attempt in client.record(job.id).attempts)
    except RaftqError:
        return ""


@pytest.mark.parametrize("kind", ["async", "pool", "thread", "process"])
def test_logging_configuration_of_a_task_ends_with_it_and_silences_nothing(send, worker, kind):
    def is_logged(job):
        return any(line["task_id"] == str(job.id) for line in worker.events("task_dead"))

    migration = send(f"migrate-{kind}", "migration")
    wait_until(lambda: is_logged(migration), 60)
    later = send(f"fail-{kind}", kind)
    wait_until(lambda: is_logged(later), 60)
    assert len(worker.events(f"about {kind}")) == 1
    if kind != "pool":  # The history does not receive the lines of other threads.
        with Client(worker.addresses) as client:
            wait_until(lambda: "about migration" in attempt_log(client, migration), 60)
            wait_until(lambda: f"about {kind}" in attempt_log(client, later), 60)


def test_worker_uses_the_logging_that_a_startup_hook_configures(worker, tmp_path):
    (tmp_path / "configured.py").write_text("""
import contextlib, logging, logging.config
from raftq import App, Hook

logging.config.dictConfig({"version": 1})

class Logs(Hook):
    @contextlib.contextmanager
    def working(self, place):
        logging.basicConfig(level="ERROR", format="APP %(message)s")
        yield

app = App(hooks=[Logs()])
app.task(name="idle", queue="idle")(lambda: None)
""")
    configured = WorkerCommand(tmp_path, worker.addresses)
    configured.start("configured:app")
    try:
        wait_until(lambda: "APP worker_ready" in configured.log, 60)
        assert not configured.events("worker_ready")
    finally:
        configured.end()
