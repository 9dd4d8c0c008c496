"""`manage.py raftq_worker`: `raftq worker` with the project's settings."""

import os
import sys
from collections.abc import Sequence
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import connections

from raftq.cli.commands import run


class Command(BaseCommand):
    help = "Run a worker. Also accepts the options of `raftq worker`, such as -q, -c and --reload."
    _is_replay = False
    _passed_on: Sequence[str] = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.allow_abbrev = False
        parser.add_argument("--backend", default="default", help="The alias of a backend in TASKS.")
        parser.add_argument(
            "--app", metavar="MODULE:NAME", help="Run a raftq App instead of a backend."
        )

    def run_from_argv(self, argv: list[str]) -> None:
        self._called_from_command_line = True
        own, self._passed_on = self.create_parser(argv[0], argv[1]).parse_known_args(argv[2:])
        words = [f"--{x}={getattr(own, x)}" for x in ("backend", "app") if getattr(own, x)]
        words += ["--skip-checks"] * own.skip_checks + ["--traceback"] * own.traceback
        super().run_from_argv([*argv[:2], *words, f"--verbosity={own.verbosity}"])

    def handle(self, *args: Any, **options: Any) -> None:
        words, target = list(self._passed_on), options["app"]
        if options["verbosity"] != 1 and not self._is_replay:  # A later --log-level wins.
            words.insert(0, f"--log-level={'debug' if options['verbosity'] else 'warning'}")
        if target is None:
            target = options["backend"]
            queues = _queues_of(target)
            if self._is_replay:
                words += [f"--serves={queue}" for queue in queues]
            elif not any(word.startswith(("-q", "-Q", "--queue")) for word in words):
                words += [f"--queue={each}" for each in queues]
            # Tasks may be defined next to views.
            if urls := getattr(settings, "ROOT_URLCONF", None):
                words += ["--include", urls]
        elif ":" not in target:
            target += ":"
        os.environ["DJANGO_RAFTQ_WORKER"] = target
        os.environ["PYTHONPATH"] = os.pathsep.join(sys.path)
        connections.close_all()
        run(["replay" if self._is_replay else "worker", "raftq.django.worker:app", *words])


def _queues_of(alias: str) -> list[str]:
    try:
        from raftq.django.backend import RaftqBackend
        from raftq.django.interface import task_backends
    except ImproperlyConfigured as error:
        raise CommandError(error) from None

    if alias not in task_backends or not isinstance(task_backends[alias], RaftqBackend):
        raise CommandError(f'the BACKEND of TASKS[{alias!r}] is not "raftq.django.RaftqBackend"')
    return list(task_backends.settings[alias].get("QUEUES", ["default"]))
