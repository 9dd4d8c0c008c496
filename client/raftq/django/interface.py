"""Django's tasks: its own since 6.0, or those of `django-tasks` where that is installed."""

from importlib import import_module
from typing import Any, Final

import django
from django.conf import settings

_IS_BACKPORT: Final = django.VERSION[0] < 6 or "django_tasks" in settings.INSTALLED_APPS
_PACKAGE: Final = "django_tasks" if _IS_BACKPORT else "django.tasks"

tasks: Final[Any] = import_module(_PACKAGE)
base: Final[Any] = import_module(f"{_PACKAGE}.base")
signals: Final[Any] = import_module(f"{_PACKAGE}.signals")
exceptions: Final[Any] = import_module(f"{_PACKAGE}.exceptions")
BaseTaskBackend: Any = import_module(f"{_PACKAGE}.backends.base").BaseTaskBackend
normalize_json: Final[Any] = import_module(
    "django_tasks.utils" if _IS_BACKPORT else "django.utils.json"
).normalize_json
