"""Django on raftq. It uses SQLite unless TEST_DJANGO_DATABASE configures another database."""

import os

import pytest

SETUP = """
import os, sys, time, django
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
"""
PRELUDE = f"""{SETUP}
django.setup()
from django.db import transaction
from shop.tasks import *

def ended(result):
    while not result.is_finished:
        time.sleep(0.05)
        result.refresh()
    return result
"""
MORE = """
from django.tasks import default_task_backend

@task
def note(text):
    with open("notes", "a") as file:
        file.write(f"{text}\\n")

@task(takes_context=True)
async def divide(context, by):
    return context.attempt / by
"""
SHORT_LOCK_WAIT = """
import sys
if "sqlite" in DATABASES["default"]["ENGINE"] and sys.argv[0] != "-c":  # Only in the worker.
    DATABASES["default"].setdefault("OPTIONS", {})["timeout"] = 0.5
"""


@pytest.fixture
def page(project):
    found = project.save_page("django")
    project.save("shop/tasks.py", MORE)
    project.save(
        "manage.py", f"{SETUP}import django.core.management as m\nm.execute_from_command_line()"
    )
    if database := os.environ.get("TEST_DJANGO_DATABASE"):
        project.save("settings.py", f"DATABASES['default'] = {database}\n")
    project.prelude = PRELUDE
    assert project.start("python manage.py migrate").wait() == 0, project.lines("log")
    return found


@pytest.mark.usefixtures("installed_python")
@pytest.mark.parametrize("nodes", [3])
def test_manual_page_works_across_a_leader_failure(project, page):
    commands, programs = page
    for command in commands:
        project.start(command)
    for program in programs:
        project.run(program)
    project.run(f"""
import asyncio, datetime, pytest
from django.tasks.exceptions import TaskResultDoesNotExist
from raftq.django import enqueue_with_commit
from shop.shipping import ship
with transaction.atomic():
    print(enqueue_with_commit(ship.draft("a table")).status().state)  # blocked
print(ended(price.enqueue(2)).args)  # [2]
results = [note.enqueue(n) for n in range(50)]
{project.kill_leader}
good = ended(asyncio.run(divide.aenqueue(by=2)))
print(good.return_value, good.attempts, good.enqueued_at <= good.started_at)  # 0.5 1 True
bad = ended(divide.enqueue(0))
print(bad.status, bad.errors[0].exception_class is ZeroDivisionError, bad.attempts)  # FAILED True 1
at = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=1)
put = asyncio.run(price.aget_result(price.using(run_after=at, priority=-7).enqueue(count=1).id))
print(put.status, put.task.run_after == at, put.task.priority, *put.kwargs)  # READY True -7 count
print(all(ended(each).status == "SUCCESSFUL" for each in results))  # True
for unknown in ("nonsense", "0" * 32):
    with pytest.raises(TaskResultDoesNotExist):
        price.get_result(unknown)
""")
    assert sorted(map(int, project.lines("notes"))) == list(range(50))
    assert [each.priority for each in project.client.tasks(states="scheduled")] == [6]


def test_a_task_runs_if_and_only_if_its_transaction_was_committed(project, page):
    project.prelude += "from raftq.django import transactions; transactions._CHECK_AFTER_MS = 500"
    project.save("settings.py", SHORT_LOCK_WAIT)
    project.start("python manage.py raftq_worker -c 2")
    project.run("""
with transaction.atomic():
    transaction.on_commit(lambda: os._exit(0))
    note.enqueue("died after the commit")
""")
    project.run("""
with transaction.atomic():
    note.enqueue("died before the commit")
    os._exit(0)
""")
    project.run("""
from raftq.django.models import Commit
with transaction.atomic():
    with transaction.atomic():
        note.enqueue("savepoint")
        transaction.set_rollback(True)
    slow = note.enqueue("slower than its check")
    with default_task_backend.app.new_client() as client:
        while not ((status := client.task(slow.id)).token and status.state != "leased"):
            time.sleep(0.05)  # A worker has not finished a check yet.
    print(note.get_result(slow.id).status)  # READY
with default_task_backend.app.new_client() as client:
    for each in client.tasks():
        client.result(each.id, wait=60)
    print(*(each.state for each in client.tasks()))  # done cancelled cancelled done
while Commit.objects.exists():
    time.sleep(0.1)
""")
    assert sorted(project.lines("notes")) == ["died after the commit", "slower than its check"]


def test_checks_other_modes_and_a_confirm_that_overtakes_the_check(project, page):
    project.run("""
from django.core import checks, management
from django.test import override_settings
from raftq.django import transactions

management.call_command("makemigrations", check=True, verbosity=0)
client = default_task_backend.app.new_client()
transactions._CHECK_AFTER_MS = 1
with transaction.atomic():
    price.enqueue(1)
    (checked,) = client.lease(transactions._check_queue("default"), worker="w", wait=20)
transactions._resolve(client, checked, "default")
print(client.task(checked.task_id).state)  # ready

options = default_task_backend.options
def enqueued(mode, rolls_back):
    options["enqueue"] = mode
    client.purge("default")
    with transaction.atomic():
        price.enqueue(1)
        transaction.set_rollback(rolls_back)
    return client.purge("default")
print(enqueued("on_commit", True), enqueued("on_commit", False), enqueued("at_once", True))  # 0 1 1

def ids(**wrong):
    default_task_backend.options = options | wrong
    return [each.id for each in checks.run_checks()]
print(ids(), ids(adresses="x"), ids(timeout="soon"))  # [] ['raftq.E001'] ['raftq.E001']
print(ids(max_attempts=3), ids(attempts_max=3))  # [] []
print(ids(max_attempts=3, attempts_max=3), ids(max_attempts=0))  # ['raftq.E001'] ['raftq.E001']
with override_settings(INSTALLED_APPS=[]):
    print(ids(), ids(enqueue="two_phase"))  # ['raftq.W001'] ['raftq.E002']
""")


def test_a_secret_argument_is_masked_in_errors_results_and_the_log(project, page):
    project.save(
        "shop/tasks.py",
        """
from raftq import Secret

@task(takes_context=True)
def sign(context, user: "OnlyForTypeCheckers", key: "Secret[str]", fail=False):
    if fail:
        raise KeyError(key)
    return len(key)
""",
    )
    project.start("python manage.py raftq_worker")
    project.run("""
from raftq.protocol.wire.envelope import call_text
key = "0123456789abcdef" * 200
bad, good = ended(sign.enqueue("ann", key, fail=True)), ended(sign.enqueue("ann", key=key))
print(bad.errors[0].traceback.splitlines()[-1])  # KeyError: '***'
good = sign.get_result(good.id)
print(good.return_value, good.args, good.kwargs)  # 3200 ['ann'] {'key': '***'}
with default_task_backend.app.new_client() as client:
    print(call_text(client.payload(bad.id)))  # shop.tasks.sign('ann', ***, fail=True)
    found = [client.search(text).tasks for text in ("user=ann", "context=ann", key[:32])]
    print([len(each) for each in found])  # [2, 0, 0]
""")
    logged = project.lines("log", str)
    assert "KeyError: '***'" in logged and "0123456789abcdef" not in logged


def test_a_poison_task_dies_alone(project, page):
    project.save(
        "shop/tasks.py",
        """
import os, time

@task
def risky(number):
    time.sleep(0.03) if number else os.kill(os.getpid(), 9)
""",
    )
    project.client.set_queue("default", crashes_max=2)
    project.run("for n in range(20): risky.enqueue(n)")
    project.start("python manage.py raftq_worker --lease 1s")
    tasks = [project.client.result(each.id, wait=60) for each in project.client.tasks()]
    assert [each.state for each in tasks] == ["dead", *["done"] * 19]
