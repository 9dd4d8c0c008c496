"""`raftq.django` among the installed apps."""

from django.apps import AppConfig


class RaftqConfig(AppConfig):
    """Brings `manage.py raftq_worker`, and the tables of two-phase enqueues."""

    name = "raftq.django"
    label = "raftq"
