"""Django's own tests for transactional steps, which `test_django.py` runs in another process."""

import json
import os
import time
import unittest
import warnings
from contextlib import suppress
from dataclasses import dataclass
from unittest.mock import patch

import django
from django.conf import settings
from django.core.management import call_command
from django.db import IntegrityError, connection, connections, transaction
from django.test import TestCase, TransactionTestCase, override_settings

DEFAULT = json.loads(os.environ["DEFAULT_DATABASE"])
if DEFAULT["ENGINE"].endswith("mysql"):
    import pymysql

    pymysql.install_as_MySQLdb()
settings.configure(
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "raftq.django"],
    DATABASES={
        "default": DEFAULT,
        "other": {"ENGINE": "django.db.backends.sqlite3", "NAME": "other.sqlite3"},
    },
)
django.setup()

from django.contrib.auth.models import Group  # noqa: E402

from raftq import App, TaskFailed, current  # noqa: E402
from raftq.django import prune, transactional  # noqa: E402

app = App()


def create(using: str = "default") -> str:
    return Group.objects.using(using).create(name="staff").name


def create_and_raise() -> None:
    raise LookupError(create())


@dataclass(frozen=True)
class Declined(Exception):
    name: str


def create_and_decline() -> None:
    raise Declined(create())


def create_twice() -> None:
    create()
    with suppress(IntegrityError):
        create()


def create_and_fail_on_commit() -> str:
    transaction.on_commit(lambda: 1 / 0)
    return create()


def outcome(step, *args, around=suppress):
    @app.durable(name=f"task-{len(app.tasks)}", max_attempts=1)
    def task():
        with around():
            return current().step("create", step, *args)

    with app.testing() as testing:
        job = task.options(id=task.name).enqueue()
        testing.run_pending(fail_fast=False)
        try:
            return job.result()
        except TaskFailed as error:
            return error.remote_type.rpartition(".")[2]


class InsideTheTransactionOfATest(TestCase):
    def test_step_commits_or_rolls_back(self):
        assert outcome(transactional(create_and_raise)) == "LookupError"
        assert outcome(transactional(create_twice)) == "InvalidStep"
        assert outcome(transactional(create)) == "staff"
        assert Group.objects.count() == 1


class WithRealCommits(TransactionTestCase):
    databases = "__all__"

    def test_error_after_the_commit_is_not_a_failure(self):
        assert outcome(transactional(create_and_fail_on_commit)) == "staff"

    def test_step_inside_atomic_is_rejected(self):
        assert outcome(transactional(create), around=transaction.atomic) == "InvalidStep"
        assert not Group.objects.exists()

    def test_row_is_in_the_given_database_until_it_is_pruned(self):
        assert outcome(transactional(create, using="other"), "other") == "staff"
        time.sleep(0.01)
        assert (prune(0), prune("1h", "other"), prune(0, "other")) == (0, 0, 1)

    def test_failure_rolls_back(self):
        assert outcome(transactional(create_and_raise)) == "LookupError"
        assert outcome(transactional(create_and_decline)) == "Declined"
        assert not Group.objects.exists()

    def test_write_to_another_database_warns_unless_it_is_declared(self):
        class Router:
            def db_for_write(self, _model, **_):
                return "other"

        def create_in_both() -> None:
            create()
            Group.objects.create(name="routed")

        with override_settings(DATABASE_ROUTERS=[Router()]), self.assertWarns(UserWarning):
            assert outcome(transactional(create_in_both)) is None
        with warnings.catch_warnings(action="error", category=UserWarning):
            assert outcome(transactional(create, also_writes=["other"]), "other") == "staff"
        assert [Group.objects.using(alias).count() for alias in connections] == [1, 2]

    def test_another_database_can_be_read_and_is_writable_after_the_commit(self):
        def count() -> int:
            transaction.on_commit(create, using="other")
            with transaction.atomic():
                return len(Group.objects.select_for_update())

        connection.close()
        assert outcome(transactional(count, using="other")) == 0
        assert Group.objects.exists()

    def test_statement_cannot_commit(self):
        statement = "DROP TABLE IF EXISTS missing" if connection.vendor == "mysql" else "COMMIT"
        if connection.vendor == "postgresql":
            statement = connection.Database.sql.SQL(statement)

        def commit() -> None:
            create()
            connection.cursor().execute(statement)

        assert outcome(transactional(commit)) == "InvalidStep"
        assert not Group.objects.exists()

    def test_autocommit_option_of_sqlite_is_rejected(self):
        with patch.dict(connections["other"].settings_dict["OPTIONS"], autocommit=True):
            assert outcome(transactional(create, using="other"), "other") == "InvalidStep"

    def test_replay_reads_the_error_of_the_driver(self):
        @app.durable
        def task():
            try:
                current().step("create", transactional(create))
            except IntegrityError as error:
                cause = error.__cause__
                seen.append(cause.diag.constraint_name if hasattr(cause, "diag") else cause.args)
            current().sleep("pause", "1s")

        seen = []
        create()
        with app.testing() as testing:
            task.enqueue()
            testing.run_pending()
            testing.advance("1s")
            testing.run_pending()
        assert seen[0] and seen == [seen[0]] * 2


if __name__ == "__main__":
    for alias in settings.DATABASES:
        call_command("migrate", database=alias, verbosity=0)
    unittest.main()
