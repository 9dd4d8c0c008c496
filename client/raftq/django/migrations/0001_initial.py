"""The tables of two-phase enqueues."""

from typing import Any
from uuid import uuid4

from django.db import migrations, models


def name_database(apps: Any, editor: Any) -> None:
    """Give the database its name."""
    apps.get_model("raftq", "Database").objects.using(editor.connection.alias).create(id=1)


class Migration(migrations.Migration):
    """Creates them."""

    initial = True
    operations = (
        migrations.CreateModel(
            "Commit", [("task", models.UUIDField(primary_key=True, serialize=False))]
        ),
        migrations.CreateModel(
            "Database",
            [
                ("id", models.IntegerField(primary_key=True, serialize=False)),
                ("name", models.UUIDField(default=uuid4)),
            ],
        ),
        migrations.RunPython(name_database, migrations.RunPython.noop),
    )
