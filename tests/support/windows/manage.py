"""A Django project in one file. `manage.py enqueue` prints the status of a new task."""

import sys

import django
from django.conf import settings
from django.core.management import call_command, execute_from_command_line
from django.db import transaction

HAS_TASKS = django.VERSION >= (6,)
settings.configure(
    INSTALLED_APPS=["raftq.django", *([] if HAS_TASKS else ["django_tasks"])],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    TASKS={
        "default": {
            "BACKEND": "raftq.django.RaftqBackend",
            "QUEUES": ["django"],
            "OPTIONS": {"enqueue": "two_phase"},
        }
    },
)
django.setup()
if HAS_TASKS:
    from django.tasks import task
else:
    from django_tasks import task


@task(queue_name="django")
def price(count):
    return 3 * count


if sys.argv[1] == "enqueue":
    call_command("migrate", verbosity=0)
    with transaction.atomic():
        result = price.enqueue(2)
    result.refresh()
    print(result.status, *result.args)
else:
    execute_from_command_line()
