"""`manage.py raftq_replay`: `raftq replay` with the project's settings."""

from raftq.django.management.commands import raftq_worker


class Command(raftq_worker.Command):
    help = "Check the cluster's tasks against this code. Accepts the options of `raftq replay`."
    _is_replay = True
