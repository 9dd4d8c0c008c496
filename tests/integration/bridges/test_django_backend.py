"""The values, signals, queues and connections of Django's tasks, on any supported version."""

import json
import os
import sys

import django
import pytest
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT, raftq_inside

from raftq.local_cluster import LocalCluster

PACKAGE = "django_tasks" if django.VERSION < (6,) else "django.tasks"
SETTINGS = """
INSTALLED_APPS = ["raftq.django", "shop", *{apps!r}]
DATABASES = {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3"}}}}
USE_TZ = True
OPTIONS = {{"addresses": {address!r}, "max_attempts": 2, "backoff": 0.01}}
BACKEND = {{"BACKEND": "raftq.django.RaftqBackend", "OPTIONS": OPTIONS}}
OTHER = {{"QUEUES": ["reserved"], "OPTIONS": OPTIONS | {{"max_attempts": 1}}}}
TASKS = {{"default": BACKEND | {{"QUEUES": []}}, "other": BACKEND | OTHER}}
"""
TASKS = f"""
import asyncio, os, time
from django.utils.safestring import mark_safe
from {PACKAGE} import signals, task
from raftq import current

def note(sender, task_result, **_):
    with open(f"{{task_result.id}}.signals", "a") as file:
        file.write(f"{{task_result.status}} ")

signals.task_finished.connect(note)

@task()
def echo(*args, **kwargs):
    return [args, kwargs, mark_safe("<b>")]

@task()
def export(size):
    return "x" * size

@task()
def flaky(failures):
    if current().attempt <= failures:
        raise KeyError("not yet")

def fail_once(name):
    if not os.path.exists(path := f"{{current().task_id}}.{{name}}"):
        open(path, "w").close()
        raise KeyError(name)

@task()
def stepping():
    current().sleep("nap", 0)
    for name in "ab":
        current().step(name, fail_once, name)

@task()
async def swallowing():
    await asyncio.gather(current().asleep("nap", 0), return_exceptions=True)

@task(backend="other", queue_name="reserved")
def endless():
    open(f"{{current().task_id}}.started", "w").close()
    while True:
        time.sleep(0.01)
"""
PRELUDE = """
import django, os, pathlib, time
django.setup()
from shop.tasks import *
from raftq.django.interface import FAILED, READY, SUCCESSFUL, TaskError

backend = echo.get_backend()
client = backend.app.new_client()

def until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)

def ended(result):
    until(lambda: result.refresh() or result.is_finished)
    return result.task.get_result(result.id)

def signalled(result):
    path = pathlib.Path(f"{result.id}.signals")
    return path.read_text().split() if path.exists() else []
"""


class Site:
    def __init__(self, directory, cluster, **variables):
        (directory / "shop").mkdir()
        (directory / "shop/__init__.py").touch()
        (directory / "shop/tasks.py").write_text(TASKS)
        apps = [PACKAGE] if PACKAGE == "django_tasks" else []
        settings = SETTINGS.format(apps=apps, address=cluster.nodes[0].native)
        (directory / "settings.py").write_text(settings)
        self.options = {
            "cwd": directory,
            "env": {
                **ENVIRONMENT,
                **variables,
                "DJANGO_SETTINGS_MODULE": "settings",
                "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
            },
        }

    def worker(self, *words):
        command = [sys.executable, "-m", "django", "raftq_worker", *words]
        return Program(command, **self.options)

    def run(self, program, prelude=PRELUDE):
        command = [sys.executable, "-c", prelude + program]
        Program.run(command, check=True, timeout=100, **self.options)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A project with one worker, which serves all queues."""
    directory = tmp_path_factory.mktemp("site")
    with LocalCluster(directory / "nodes", size=1) as cluster:
        made = Site(directory, cluster)
        with made.worker() as worker:
            yield made
            worker.terminate()


def test_every_json_value_passes_as_an_argument_and_as_a_result(site):
    site.run("""
import pytest
from django.db.models import IntegerChoices, TextChoices
text, number = TextChoices("Text", "A").A, IntegerChoices("Number", "A").A
pairs = [(mark_safe("<i>"), "<i>"), (text, "A"), (number, 1), (True, True), (1.5, 1.5)]
pairs += [(each, each) for each in (2**64 - 1, 2**64, -(2**63) - 1, 2**200, "a\\udcff", 1e999)]
pairs += [({mark_safe("k"): (2**99,), "\\udcff": None}, {"k": [2**99], "\\udcff": None})]
results = [(echo.enqueue(sent, named=sent), plain) for sent, plain in pairs]
for result, plain in results:
    result = ended(result)
    assert repr(result.return_value) == repr([[plain], {"named": plain}, "<b>"])
    assert result.args == [plain]
with pytest.raises(TypeError):
    echo.enqueue(object())
""")


def test_task_finished_is_sent_once_with_the_final_status(site):
    site.run("""
cases = [
    (export.enqueue(2_000_000), FAILED),
    (echo.enqueue("x" * 600_000), SUCCESSFUL),
    (flaky.enqueue(1), SUCCESSFUL),
    (flaky.enqueue(2), FAILED),
]
for result, status in cases:
    result = ended(result)
    assert (result.status, signalled(result)) == (status, [status]), result.task
error = result.errors[-1] if TaskError else result
assert error.exception_class is KeyError and "not yet" in error.traceback
""")


def test_a_task_is_retried_in_a_queue_that_it_fills(site):
    site.run("""
client.set_queue("tight", max_tasks=1)
result = ended(flaky.using(queue_name="tight").enqueue(1))
assert (result.status, client.task(result.id).failures) == (SUCCESSFUL, 1)
""")


@pytest.mark.parametrize("name", ["stepping", "swallowing"])
def test_task_finished_is_sent_once_for_a_durable_task(site, name):
    site.run(f"""
result = ended({name}.enqueue())
assert (result.status, signalled(result)) == (SUCCESSFUL, [SUCCESSFUL]), signalled(result)
""")


def test_task_finished_is_not_sent_for_a_task_that_a_stopping_worker_requeues(site):
    with site.worker("--backend", "other", "--drain", "0s") as worker:
        try:
            site.run(f"""
result = endless.enqueue()
until(pathlib.Path(f"{{result.id}}.started").exists)
os.kill({worker.pid}, 15)
until(lambda: result.refresh() or result.status == READY)
assert signalled(result) == []
client.cancel(result.id)
""")
        finally:
            worker.terminate()


def test_with_empty_queues_a_worker_serves_every_queue_with_its_tasks_and_no_other(site):
    site.run("""
from raftq.protocol.wire.envelope import call_payload
ended(echo.enqueue())
foreign = [
    client.enqueue("foreign", call_payload("os.getcwd", [], {})),
    client.enqueue("django.unconfirmed.0", call_payload("shop.tasks.echo", [], {})),
]
waiting = endless.enqueue()
results = [echo.using(queue_name=f"tenant-{n}").enqueue() for n in range(40)]
assert {ended(each).status for each in results} == {SUCCESSFUL}
for queue in ("foreign", "django.unconfirmed.0", "reserved"):
    assert [each.state for each in client.tasks(queue=queue)][-1:] == ["ready"], queue
client.cancel(waiting.id)
""")


def test_a_worker_whose_token_may_not_list_queues_serves_the_registered_ones(tmp_path):
    made = json.loads(raftq_inside("token", "new", "shop", "--role", "work", "--json").out)
    (tmp_path / "tokens").write_text(made["line"] + "\n")
    settings = {"tokens-file": str(tmp_path / "tokens")}
    with LocalCluster(tmp_path / "nodes", size=1, settings=settings) as cluster:
        site = Site(tmp_path, cluster, RAFTQ_TOKEN=made["token"])
        with site.worker() as worker:
            try:
                site.run("""
import pytest
from raftq.client import Forbidden
with pytest.raises(Forbidden):
    client.queues()
results = [echo.using(queue_name=name).enqueue() for name in ("mail", "reports", "mail")]
assert {ended(each).status for each in results} == {SUCCESSFUL}
assert client.values("django.queues.count") == {"django.queues.count": b"2"}
""")
            finally:
                worker.terminate()


def test_the_backend_works_on_both_sides_of_a_fork(site):
    site.run("""
before = ended(echo.enqueue())
if not (child := os.fork()):
    os._exit(ended(echo.enqueue()).status != echo.get_result(before.id).status)
assert os.waitpid(child, 0)[1] == 0 and ended(echo.enqueue()).status == SUCCESSFUL
""")


def test_a_setting_is_applied_or_reported(site):
    site.run("""
from django.db import transaction
from settings import BACKEND
made = type(backend)("default", BACKEND | {"ENQUEUE_ON_COMMIT": False, "TIMEOUT": 5})
with transaction.atomic():
    is_applied = made.enqueue(echo, [], {}).enqueued_at is not None
reported = [each.msg.split()[2] for each in made.check() if each.id == "raftq.W002"]
assert is_applied == hasattr(echo, "enqueue_on_commit")
assert reported == ["ENQUEUE_ON_COMMIT", "TIMEOUT"][is_applied:]
""")


def test_the_hook_replaces_the_broken_connection_of_an_async_task_and_no_other(site):
    site.run("""
import asyncio
from asgiref.sync import sync_to_async
from django.db import connection
from raftq.django import DjangoHook

@sync_to_async
def query(breaks=False):
    connection.cursor().execute("select 1")
    if breaks:
        connection.connection.close()
    return connection.connection

async def attempt(breaks):
    with DjangoHook().running(None):
        await query(breaks)

async def main():
    with DjangoHook().running(None):
        own = await query()
        for breaks in (True, False) * 3:
            await asyncio.create_task(attempt(breaks))
        assert await query() is own

asyncio.run(main())
""")


def test_tasks_of_a_thread_share_its_cache_client_but_not_its_language(site):
    site.run("""
from django.core.cache import caches
from django.utils import translation
from raftq import App
from raftq.django import DjangoHook

app = App(hooks=[DjangoHook([])])
seen = []

@app.task
def localize():
    seen.append((caches["default"], translation.get_language()))
    translation.activate("de")

with app.testing() as testing:
    localize.enqueue(), localize.enqueue()
    testing.run_pending()
assert seen == [(seen[0][0], "en-us")] * 2
""")


def test_the_hook_replaces_the_broken_connection_in_the_thread_of_an_async_step(site):
    site.run("""
import asyncio
from concurrent.futures import ThreadPoolExecutor
from django.db import connection
from raftq import App
from raftq.django import DjangoHook

app = App(hooks=[DjangoHook([])])

def query_and_disconnect():
    connection.cursor().execute("select 1")
    connection.connection.close()

@app.task(max_attempts=1)
async def durable():
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    for name in "ab":
        await current().astep(name, query_and_disconnect)

with app.testing() as testing:
    durable.enqueue()
    assert [each.state for each in testing.run_pending()] == ["done"]
""")


@pytest.mark.parametrize("version", [None, "0.6.1", "0.11.0"])
def test_a_missing_or_unsupported_backport_is_named_in_the_error(site, version):
    expected = f"django-tasks {version or 'on Django'}.*pip install"
    program = f"""
import sys, types, pytest
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
settings.INSTALLED_APPS = ["django_tasks"]
sys.modules["django_tasks"] = {version!r} and types.SimpleNamespace(__version__={version!r})
with pytest.raises(ImproperlyConfigured, match={expected!r}):
    from raftq.django import RaftqBackend
"""
    site.run(program, prelude="")


@pytest.mark.only_if(django.VERSION >= (6,), reason="earlier versions have only the backport")
@pytest.mark.parametrize("apps", [[], ["django_tasks"]])
def test_backend_imported_before_the_settings_works_unless_they_select_the_backport(site, apps):
    program = f"""
import contextlib, os, pytest
del os.environ["DJANGO_SETTINGS_MODULE"]
from raftq.django import RaftqBackend
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
settings.configure(INSTALLED_APPS={apps})
rejected = pytest.raises(ImproperlyConfigured, match="import it after the settings")
with rejected if {apps} else contextlib.nullcontext():
    assert RaftqBackend("default", {{}}).alias == "default"
"""
    site.run(program, prelude="")


def test_replay_finds_a_call_that_no_longer_fits(site):
    site.run("""
import datetime
later = export.using(run_after=datetime.datetime.now(datetime.UTC) + datetime.timedelta(1))
later.enqueue(1), later.enqueue(rows=1)
""")
    command = [sys.executable, "-m", "django", "raftq_replay", "--name=shop.tasks.export", "--json"]
    ended = Program.run(command, capture_output=True, text=True, timeout=100, **site.options)
    (finding,) = json.loads(ended.stdout)["findings"]
    assert (ended.returncode, finding["kind"], finding["count"]) == (1, "unreadable_call", 1)
