"""The tables for two-phase enqueues."""

from typing import Any
from uuid import uuid4

from django.db import models


class Commit(models.Model):
    """Proof that a task's transaction committed. It is deleted once the task is confirmed."""

    task: Any = models.UUIDField(primary_key=True)


class Database(models.Model):
    """One row that identifies this database, so that its tasks are never checked against
    another."""

    id: Any = models.IntegerField(primary_key=True)
    name: Any = models.UUIDField(default=uuid4)
