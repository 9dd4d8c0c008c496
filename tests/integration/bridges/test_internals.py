"""The private parts of Celery, kombu, Django and Dramatiq are still what the bridges expect."""

import subprocess
import sys
from unittest.mock import Mock

import celery
import pytest
from celery.backends.base import KeyValueStoreBackend
from celery.worker.request import Request
from dramatiq.results import ResultBackend
from kombu.transport import virtual

from raftq.celery import celery_internals

DJANGO_PROGRAM = """
import asyncio, django, threading
from asgiref.sync import ThreadSensitiveContext, sync_to_async
from concurrent.futures import ThreadPoolExecutor
from django.conf import settings
database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": database})
django.setup()
from django.core.cache import caches
from django.db import connection, transaction
from django.test import TestCase
from raftq.django import django_internals as internals, interface, app as django_app

TestCase.setUpClass()
with transaction.atomic():
    assert [*map(internals.is_from_test_case, connection.atomic_blocks)] == [True, False]

assert not hasattr(internals.open_caches(), "default")
assert caches["default"] is internals.open_caches().default

context = ThreadSensitiveContext()
internals.orm_context.set(context)
internals.orm_threads[context] = ThreadPoolExecutor(1, "lent")
assert asyncio.run(sync_to_async(threading.current_thread)()).name.startswith("lent")

result = django_app.new_result(status=interface.SUCCESSFUL)
internals.set_return_value(result, 17)
assert result.return_value == 17
"""


@pytest.fixture
def app():
    return celery.Celery(backend="cache+memory://", set_as_current=False)


def test_state_of_django_and_asgiref_has_the_expected_meaning():
    subprocess.run([sys.executable, "-c", DJANGO_PROGRAM], check=True)


def test_callback_of_a_group_is_distinguished_from_that_of_a_user(app):
    seen = []

    def add_pending_result(result, weak):
        seen.append(celery_internals.is_callback_of_group())

    result = app.AsyncResult("a", backend=Mock(add_pending_result=add_pending_result))
    result.then(print)
    app.GroupResult("g", [result])
    assert seen == [False, True]


def test_fulfilled_result_has_its_value_and_runs_its_callback_once(app):
    result, called = app.AsyncResult("a"), []
    result.then(called.append)
    for value in (1, 2):
        meta = celery_internals.result_meta(app.backend, value, "SUCCESS", None, None)
        celery_internals.fulfil(result, meta)
    assert (result.result, called) == (1, [result])


def test_eager_app_warns_about_reading_results(app):
    app.conf.task_always_eager = True
    with pytest.warns(RuntimeWarning):
        celery_internals.warn_if_eager(app.backend)


def test_request_accepts_a_subclass():
    request = object.__new__(type("Generated", (Request,), {}))
    celery_internals.extend_request(request, lambda base: type("Extended", (base,), {}))
    assert type(request).__name__ == "Extended"


@pytest.mark.parametrize(
    ("base", "names"),
    [
        (virtual.Channel, "_new_queue _has_queue _size _purge"),
        (KeyValueStoreBackend, "_store_result"),
        (ResultBackend, "_store"),
    ],
)
def test_methods_that_subclasses_must_implement_still_exist(base, names):
    assert set(names.split()) <= set(dir(base))
