"""Sets up Django and then imports the tasks. Run `raftq worker mailsite.worker:app`."""

import os

import django

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mailsite.settings")
django.setup()

from mailsite.tasks import app  # noqa: E402  # Importing models requires django.setup().

__all__ = ["app"]
