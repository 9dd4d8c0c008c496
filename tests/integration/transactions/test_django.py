"""Transactional steps with Django's ORM in testing mode. `test_workers.py` covers the faults."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from sqlalchemy import make_url
from tests.support.mariadb import mariadb_url  # noqa: F401
from tests.support.postgres import postgres_server, postgres_url  # noqa: F401


@pytest.fixture(params=["sqlite", "postgres", "mariadb"])
def database(request):
    if request.param == "sqlite":
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": "default.sqlite3"}
    url = make_url(request.getfixturevalue(f"{request.param}_url"))
    return {
        "ENGINE": f"django.db.backends.{url.get_backend_name()}",
        "NAME": url.database,
        "USER": url.username,
        "HOST": url.host,
        "PORT": url.port,
        "OPTIONS": {"autocommit": True},  # `atomic` overrides it for these drivers.
    }


def test_steps_work_in_both_kinds_of_django_test(tmp_path, monkeypatch, database):
    monkeypatch.setenv("DEFAULT_DATABASE", json.dumps(database))
    program = Path(__file__).with_name("django_site.py")
    ended = subprocess.run([sys.executable, program], cwd=tmp_path, capture_output=True, text=True)
    assert ended.returncode == 0 and "Ran 10 tests" in ended.stderr, ended.stderr
