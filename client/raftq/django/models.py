"""What a two-phase enqueue leaves in the database."""

from typing import Any
from uuid import uuid4

from django.db import models


class Commit(models.Model):
    """The transaction of a task was committed; deleted when the cluster knows that."""

    task: Any = models.UUIDField(primary_key=True)


class Database(models.Model):
    """One row that names this database, so that no other is asked about its transactions."""

    id: Any = models.IntegerField(primary_key=True)
    name: Any = models.UUIDField(default=uuid4)
