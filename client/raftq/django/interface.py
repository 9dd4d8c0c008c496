"""Django's tasks API: built in since Django 6.0, or from the `django-tasks` backport.

The backport renamed several things between 0.7 and 0.12. This module offers all of them under the
names of Django 6.
"""

import os
import re
import sys
from importlib import import_module
from typing import Any, Final

import django
from django.conf import ENVIRONMENT_VARIABLE, settings
from django.core.exceptions import ImproperlyConfigured
from django.dispatch import Signal


def _uses_backport() -> bool:
    if django.VERSION[0] < 6:
        return True
    if settings.configured or os.environ.get(ENVIRONMENT_VARIABLE):
        return "django_tasks" in settings.INSTALLED_APPS
    return "django_tasks" in sys.modules  # There are no settings yet; see `check_package`.


_IS_BACKPORT: Final = _uses_backport()
_PACKAGE: Final = "django_tasks" if _IS_BACKPORT else "django.tasks"
_ADVICE: Final = "run pip install 'django-tasks>=0.7,!=0.11.*'"


def check_package() -> None:
    """Raise if this module was imported before the settings, and they select the other package."""
    if _uses_backport() != _IS_BACKPORT:
        raise ImproperlyConfigured(
            f"raftq's task backend was imported for {_PACKAGE}, which INSTALLED_APPS does not "
            "select: import it after the settings are configured"
        )


def _check_backport() -> None:
    try:
        version = import_module(_PACKAGE).__version__
    except ModuleNotFoundError as error:
        if error.name != _PACKAGE:
            raise
        raise ImproperlyConfigured(
            f"raftq's task backend needs django-tasks on Django {django.__version__}: {_ADVICE}, "
            'and add "django_tasks" to INSTALLED_APPS'
        ) from None
    release = tuple(map(int, re.findall(r"\d+", version)[:2]))
    # Only 0.11 requires a backend to store mutable metadata with each task.
    if release < (0, 7) or release == (0, 11):
        raise ImproperlyConfigured(
            f"raftq's task backend does not support django-tasks {version}: {_ADVICE}"
        )


def _find(*paths: str) -> Any:
    """Return the first of several `module:name` paths that the installed version has."""
    for path in paths:
        module, _, name = path.partition(":")
        try:
            return getattr(import_module(module), name)
        except ModuleNotFoundError, AttributeError:
            continue
    raise ImproperlyConfigured(
        f"raftq's task backend does not support this version of {_PACKAGE}, which has no "
        f"{paths[0]}: upgrade raftq, or use django-tasks 0.12"
    )


if _IS_BACKPORT:
    _check_backport()

task_backends: Final = _find(f"{_PACKAGE}:task_backends", f"{_PACKAGE}:tasks")
BaseTaskBackend: Any = _find(f"{_PACKAGE}.backends.base:BaseTaskBackend")
DjangoTask: Final = _find(f"{_PACKAGE}.base:Task", f"{_PACKAGE}.task:Task")
TaskResult: Final = _find(f"{_PACKAGE}.base:TaskResult", f"{_PACKAGE}.task:TaskResult")
TaskResultDoesNotExist: Final = _find(
    f"{_PACKAGE}.exceptions:TaskResultDoesNotExist", f"{_PACKAGE}.exceptions:ResultDoesNotExist"
)
normalize_json: Final = (
    _find(f"{_PACKAGE}.utils:normalize_json", f"{_PACKAGE}.utils:json_normalize")
    if _IS_BACKPORT
    else _find("django.utils.json:normalize_json")
)

_types: Final = import_module(DjangoTask.__module__)
TaskContext: Final[Any] = getattr(_types, "TaskContext", None)
"""None in django-tasks 0.7."""
TaskError: Final[Any] = getattr(_types, "TaskError", None)
"""None in django-tasks 0.7, whose results have only the class and traceback of the last error."""

_Status: Final = _find(f"{_types.__name__}:TaskResultStatus", f"{_types.__name__}:ResultStatus")
READY: Final[Any] = getattr(_Status, "READY", None) or _Status.NEW
RUNNING: Final[Any] = _Status.RUNNING
FAILED: Final[Any] = _Status.FAILED
SUCCESSFUL: Final[Any] = getattr(_Status, "SUCCESSFUL", None) or _Status.SUCCEEDED

_signals: Final = import_module(f"{_PACKAGE}.signals")
task_enqueued: Final[Signal] = _signals.task_enqueued
task_started: Final[Signal] = getattr(_signals, "task_started", Signal())
task_finished: Final[Signal] = _signals.task_finished


def takes_context(task: Any) -> bool:
    return getattr(task, "takes_context", False)
