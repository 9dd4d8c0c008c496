"""An annotation may name a class that is defined later, without quotes."""

# ruff: noqa: F821

import functools
import subprocess
import sys
from dataclasses import dataclass
from typing import TypedDict

import pytest

from raftq import App
from raftq.app.errors import InvalidArguments, InvalidTask
from raftq.app.serialization.annotations import field_annotations


def passing_through(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


def with_own_parameters(function):
    @functools.wraps(function)
    def wrapper(letter):
        return function(letter)

    return wrapper


@pytest.mark.parametrize("decorate", [lambda each: each, passing_through, with_own_parameters])
def test_task_may_name_a_later_class(decorate):
    app = App()

    @app.task(name="reply")
    @decorate
    def reply(letter: Letter) -> Letter:
        return Letter(letter.to.upper())

    @dataclass
    class Letter:
        to: str

    with app.testing() as testing:
        job = reply.enqueue(Letter("ada"))
        testing.run_pending()
        assert job.result("10s") == Letter("ADA")
        with pytest.raises(InvalidArguments):
            reply.enqueue(5)


def test_name_that_is_never_defined_is_reported_at_first_use():
    app = App()

    @app.task(name="send")
    def send(letter: Missing) -> None: ...

    with pytest.raises(InvalidTask, match="Missing"), app.testing():
        send.enqueue(1)


def test_fields_with_undefined_names_are_left_to_the_serializer():
    class Envelope(TypedDict):
        letter: Missing

    assert field_annotations(Envelope) == []


@pytest.mark.slow
def test_django_task_with_an_undefined_name_keeps_its_secrets():
    # Django's settings are global, so they are configured in a process of their own.
    script = """
from types import SimpleNamespace
from django.conf import settings
settings.configure()
from raftq import App, Secret
from raftq.django.secret_parameters import with_secret_parameters

def log_in(user: Missing, password: Secret[str], key: Secret[Missing]): ...
def run(*args, **kwargs) -> None: ...

declared = with_secret_parameters(run, SimpleNamespace(func=log_in, takes_context=False))
assert list(App().task(name="log_in")(declared).arguments.secret_names) == ["password", "key"]
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=100)
