"""The manual's examples for Django, SQLAlchemy and Flask-SQLAlchemy work on PostgreSQL."""

import shutil
from urllib.parse import urlsplit

import pytest
from tests.support.documentation.manual import DOCS, Page
from tests.support.postgres import postgres_server, postgres_url  # noqa: F401

MAILING = DOCS / "examples" / "mailing"
SETUP = 'import os, django\nos.environ["DJANGO_SETTINGS_MODULE"] = "settings"\ndjango.setup()\n'
ORM_TESTS = """
import asyncio, functools
from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.tasks import default_task_backend, task
from django.test import SimpleTestCase, TransactionTestCase
from raftq import Secret

def count() -> int:
    return User.objects.count()

in_thread = app.task(count)

@app.task
async def on_loop():
    return await User.objects.acount()

@app.durable
def in_timed_step():
    return current().options(timeout=30).step("count", count)

@app.durable
async def in_astep():
    return await current().astep("count", count)

COUNTERS = in_thread, on_loop, in_timed_step, in_astep

def sign_up_even(number: int) -> None:
    sign_up(str(number))
    if number % 2:
        raise ValueError(number)

@app.durable
async def concurrently():
    step = raftq.django.transactional(sign_up_even)
    steps = [current().astep(str(number), step, number) for number in range(6)]
    await asyncio.gather(*steps, return_exceptions=True)

@app.durable
async def ship_on_commit():
    await current().astep("ship", transaction.on_commit, lambda: ship.enqueue("a desk"))

@task
async def through_backend():
    return await User.objects.acount()

def with_session(function):
    return functools.wraps(function)(lambda *args, **named: function(*args, session=1, **named))

@task(takes_context=True)
@with_session
def decorated(context, user, password: Secret[str], session):
    return len(password)

@task
def undecorated(user, password: Secret[str], remember=False): ...

class Cases:
    def setUp(self):
        User.objects.create(username="ada")

    def test_tasks_see_the_rows(self):
        with app.testing() as testing:
            jobs = [counter.enqueue() for counter in COUNTERS]
            testing.run_pending()
            self.assertEqual([job.result() for job in jobs], [count()] * 4)

    async def test_tasks_see_the_rows_of_an_async_test(self):
        async with app.testing() as testing:
            jobs = [await counter.aenqueue() for counter in COUNTERS]
            await testing.arun_pending()
            self.assertEqual([await job.aresult() for job in jobs], [1] * 4)

    def test_transactional_steps_commit_once(self):
        with app.testing() as testing:
            concurrently.enqueue()
            testing.run_pending()
            testing.crash_after_every_step()
            onboard.enqueue("bob")
            testing.run_pending()
        names = sorted(user.username for user in User.objects.all())
        self.assertEqual(names, ["0", "2", "4", "ada", "bob"])

class WithCommits(Cases, TransactionTestCase): ...

class InTransaction(Cases, TestCase):
    def test_commit_callbacks_of_tasks_are_captured(self):
        with app.testing(realistic=True) as testing:
            with self.captureOnCommitCallbacks(execute=True):
                enqueue_with_commit(in_thread.draft())
                ship_on_commit.enqueue()
                self.assertEqual(len(testing.run_pending()), 1)
            self.assertEqual({run.result for run in testing.run_pending()}, {1, "shipped a desk"})

    def test_the_backend(self):
        with default_task_backend.app.testing() as testing:
            with self.captureOnCommitCallbacks(execute=True):
                results = [through_backend.enqueue()]
                results += [each.enqueue("ada", "hunter2") for each in (decorated, undecorated)]
            testing.run_pending()
            results = [default_task_backend.get_result(result.id) for result in results]
        self.assertEqual([result.return_value for result in results], [1, 7, None])
        self.assertEqual([result.args for result in results], [[], ["***", "***"], ["ada", "***"]])

class WithoutDatabase(SimpleTestCase):
    def test_the_hook_needs_no_database(self):
        with app.testing() as testing:
            ship.enqueue("a desk")
            self.assertEqual(testing.run_one().state, "done")

def test_pytest_fixtures(db, django_capture_on_commit_callbacks):
    with app.testing() as testing:
        with django_capture_on_commit_callbacks(execute=True):
            sign_up("ada")
            job = enqueue_with_commit(on_loop.draft())
        testing.run_pending()
        assert job.result() == 1
"""
FLASK_TASKS = """
def count() -> int:
    return db.session.query(Subscriber).count()

def everywhere():
    return count() + current().step("count", count)

in_thread = app.durable(name="in_thread")(everywhere)
in_process = app.durable(name="in_process", execution="process")(everywhere)

@app.durable
async def on_loop():
    return count() + await current().astep("count", count)

def results(run):
    job = subscribe.enqueue("ada")
    run()
    job.result(60)
    jobs = [task.enqueue() for task in (in_thread, in_process, on_loop, on_loop)]
    jobs.append(count_subscribed.enqueue(["ada", "bob", "eve"]))
    run()
    return [job.result(60) for job in jobs]
"""


@pytest.fixture
def url(postgres_url):  # noqa: F811
    return postgres_url


@pytest.fixture
def django_page(project, url):
    page, parts = project.save_page("django"), urlsplit(url)
    shutil.copytree(MAILING / "mailsite", project.directory / "mailsite")
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": parts.path[1:],
        "USER": parts.username,
        "HOST": parts.hostname,
        "PORT": parts.port,
    }
    project.save(
        "settings.py",
        f"""
from mailsite.settings import DATABASES, ROOT_URLCONF, SECRET_KEY
DATABASES["default"] |= {database}
INSTALLED_APPS += ["django.contrib.contenttypes", "django.contrib.auth", "mailsite"]
""",
    )
    project.save("shop/__init__.py", "")
    project.save(
        "manage.py", f"{SETUP}import django.core.management as m\nm.execute_from_command_line()"
    )
    return page


@pytest.mark.parametrize(
    ("command", "summary"),
    [
        ("python manage.py test --noinput", "Ran 14 tests"),
        (
            "pytest --ds=settings -Werror::pytest.PytestWarning shop/tests.py mailsite/tests.py",
            "15 passed",
        ),
    ],
    ids=["django", "pytest-django"],
)
def test_tasks_use_the_database_of_a_django_test(project, django_page, command, summary):
    project.save("shop/tests.py", Page("guide/sql-steps.md").blocks("py")[0] + ORM_TESTS)
    assert project.start(command).wait(100) == 0, project.lines("log", str)
    assert summary in project.lines("log", str)


def test_the_django_page_works_with_workers(project, django_page):
    assert project.start("python manage.py migrate").wait(100) == 0, project.lines("log", str)
    commands, programs = django_page
    for command in commands:
        project.start(command)
    for program in programs:
        project.run(SETUP + program)


def test_the_sqlalchemy_example_works_with_a_worker_and_in_testing_mode(project, url):
    page = Page("guide/sql-steps.md")
    source = page.files["accounts.py"].replace("sqlite:///accounts.sqlite3", url)
    project.save("accounts.py", source.replace("App()", f"App({project.url!r})"))
    project.start("raftq worker accounts:app")
    project.run(f"""{page.programs[0]}
with pay.app.testing() as testing:
    testing.crash_after_every_step()
    job = pay.enqueue("ada", 50)
    testing.run_pending()
    print(engine.name, job.result())  # postgresql paid, 150 left
""")


def test_the_flask_hook_serves_every_kind_of_task(project, url):
    source = (MAILING / "subscribers.py").read_text().replace("App(", f"App({project.url!r}, ")
    project.save("subscribers.py", source + FLASK_TASKS)
    project._environment["DATABASE_URL"] = url
    project.start("raftq worker subscribers:app")
    project.run("""
from subscribers import *
with site.app_context():
    db.create_all()
    pool = db.engine.pool
print(results(lambda: None))  # [2, 2, 2, 2, 1]
with app.testing() as testing:
    print(results(testing.run_pending), pool.checkedout())  # [2, 2, 2, 2, 1] 0
""")
