"""`manage.py raftq_worker`: `raftq worker` with the project's settings."""

import os
import sys
from collections.abc import Sequence
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import connections

from raftq.cli.commands import run


class Command(BaseCommand):
    """Runs a worker."""

    help = "Run tasks. Takes the options of `raftq worker`, too: -q, -c, --processes, --reload, …"
    _passed_on: Sequence[str] = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.allow_abbrev = False
        parser.add_argument("--backend", default="default", help="Which of TASKS.")
        parser.add_argument("--app", metavar="MODULE:NAME", help="An App of raftq in its place.")

    def run_from_argv(self, argv: list[str]) -> None:
        self._called_from_command_line = True
        own, self._passed_on = self.create_parser(argv[0], argv[1]).parse_known_args(argv[2:])
        words = [f"--{x}={getattr(own, x)}" for x in ("backend", "app") if getattr(own, x)]
        super().run_from_argv([*argv[:2], *words, *["--skip-checks"] * own.skip_checks])

    def handle(self, *args: Any, **options: Any) -> None:
        words, target = list(self._passed_on), options["app"]
        if target is None:
            target = options["backend"]
            queues = _queues_of(target)
            if not any(word.startswith(("-q", "--queue")) for word in words):
                words += [f"--queue={each}" for each in queues]
            if urls := getattr(settings, "ROOT_URLCONF", None):  # Tasks may stand beside views.
                words += ["--include", urls]
        elif ":" not in target:
            target += ":"
        os.environ["DJANGO_RAFTQ_WORKER"] = target
        os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
        connections.close_all()
        run(["worker", "raftq.django.worker:app", *words])


def _queues_of(alias: str) -> list[str]:
    from raftq.django.backend import RaftqBackend
    from raftq.django.interface import tasks

    if alias not in tasks.task_backends or not isinstance(tasks.task_backends[alias], RaftqBackend):
        raise CommandError(f'the BACKEND of TASKS[{alias!r}] is not "raftq.django.RaftqBackend"')
    return list(tasks.task_backends.settings[alias].get("QUEUES", ["default"]))
