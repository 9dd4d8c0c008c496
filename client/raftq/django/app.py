"""The App of a backend: it has a task for each of Django's, named by its dotted path."""

import threading
from collections.abc import Mapping
from typing import Any, Final, cast

from django.db import DEFAULT_DB_ALIAS
from django.utils import timezone
from msgspec import msgpack

from raftq.client.arguments.error_messages import refuse_unknown
from raftq.client.consuming.outages import until_done
from raftq.django.interface import base, normalize_json, signals, tasks
from raftq.django.results import Record, task_at, task_error, task_result
from raftq.django.transactions import DjangoHook
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.worker import App, current
from raftq.worker.errors.remote_error import RemoteError
from raftq.worker.serialising.envelope import Envelope
from raftq.worker.tasks.options import Policy, TaskOptions
from raftq.worker.tasks.task import Task

_MODES: Final = ("on_commit", "two_phase", "at_once")
_OF_CLUSTER: Final = ("addresses", "token", "tls_ca")
_OF_TASKS: Final = ("attempts_max", "backoff", "timeout", "result_ttl")


class DjangoApp(App):
    """Made of the `OPTIONS` of a backend.

    Raises:
        InvalidRequest: One of them is wrong.
    """

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        refuse_unknown(options, (*_OF_CLUSTER, *_OF_TASKS, "enqueue", "database"), "OPTIONS")
        self.mode: Final[str] = options.get("enqueue", "on_commit")
        if self.mode not in _MODES:
            raise InvalidRequest(f"enqueue is {self.mode!r}; it is one of {', '.join(_MODES)}")
        self.database: Final[str] = options.get("database", DEFAULT_DB_ALIAS)
        hook = DjangoHook([self.database] if self.mode == "two_phase" else [])
        super().__init__(hooks=[hook], **{x: options[x] for x in _OF_CLUSTER if x in options})
        self.autodiscover()
        self._alias = alias
        self._declaring = threading.Lock()
        self._policies = {"attempts_max": 1} | {x: options[x] for x in _OF_TASKS if x in options}
        Policy().with_options(self._policies)

    def twin_of(self, task: Any) -> Task[..., Any]:
        """Return what runs a task of Django."""
        with self._declaring:
            if task.module_path not in self.tasks:
                options = {"name": task.module_path, "queue": task.queue_name, **self._policies}
                self.declare(self._run, cast(TaskOptions, options))
        return self.tasks[task.module_path]

    def meant(self, packed: Envelope) -> Task[..., Any]:
        """Return the task of a payload, whose module is imported if need be."""
        return self.tasks.get(packed.name) or self.twin_of(task_at(packed.name))

    def _run(self, /, *args: Any, **kwargs: Any) -> Record:
        run, sender = current(), type(tasks.task_backends[self._alias])
        status = until_done(self.job(run.task_id).status)
        record = Record(list(args), kwargs, dict(run.headers), status.leased_at_ms)
        result = task_result(self._alias, status, record)

        def finish(status: str) -> None:
            object.__setattr__(result, "status", base.TaskResultStatus(status))
            object.__setattr__(result, "finished_at", timezone.now())
            object.__setattr__(result, "_return_value", record.returned)
            signals.task_finished.send_robust(sender, task_result=result)

        signals.task_started.send(sender, task_result=result)
        context = [base.TaskContext(task_result=result)] if result.task.takes_context else []
        try:
            record.returned = normalize_json(
                result.task.call(*context, *result.args, **result.kwargs)
            )
        except BaseException as error:
            result.errors.append(task_error(RemoteError.of(error)))
            finish("FAILED")
            raise
        finish("SUCCESSFUL")
        if len(msgpack.encode(record)) > limits.RESULT_BYTES_MAX:
            record.args, record.kwargs = [], {}
        return record
