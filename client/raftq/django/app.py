"""The App behind a backend, which has one task for each Django task, named by its dotted path.

It also converts a task's status to Django's `TaskResult`.
"""

import logging
import math
import threading
import time
from collections.abc import Mapping
from dataclasses import fields
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, cast

from django.conf import settings
from django.db import DEFAULT_DB_ALIAS
from django.utils import timezone
from django.utils.module_loading import import_string
from msgspec import Struct, structs

from raftq.app.durable.run.stops import stop_for_upgrade
from raftq.app.errors import UnknownTaskName, UnstorableResult
from raftq.app.errors.remote_error import RemoteError
from raftq.app.execution.outcomes import Interrupted
from raftq.app.serialization.annotations import signature_of
from raftq.app.serialization.envelope import Envelope
from raftq.app.tasks.arguments import Arguments, CallArguments
from raftq.app.tasks.decorated_arguments import arguments_of
from raftq.app.tasks.options import DeclarationOptions, Policy
from raftq.app.tasks.retry_rules import terms
from raftq.app.tasks.task import Task
from raftq.client import TaskState, TaskStatus
from raftq.client.arguments.error_messages import (
    RELEASED_SPELLINGS,
    reject_both_spellings,
    reject_unknown_options,
)
from raftq.client.consuming.outages import until_done
from raftq.client.consuming.queue_registry import register_queue
from raftq.client.transport.forks import PerProcess
from raftq.django.django_internals import set_last_error, set_return_value
from raftq.django.interface import (
    FAILED,
    READY,
    RUNNING,
    SUCCESSFUL,
    DjangoTask,
    TaskContext,
    TaskError,
    TaskResult,
    takes_context,
    task_backends,
    task_finished,
    task_started,
)
from raftq.django.json_values import JsonValueSerializer, plain_json
from raftq.django.secret_parameters import with_secret_parameters
from raftq.django.transactions import CHECK_QUEUE_PREFIX, DjangoHook
from raftq.protocol.errors import InvalidRequest, QueueFull, RequestError
from raftq.protocol.fields import FINISHED_STATES
from raftq.protocol.wire.envelope import HIDDEN
from raftq.worker import App, Context, current

_STATUSES: Final = {
    **dict.fromkeys(FINISHED_STATES, FAILED),
    TaskState.DONE: SUCCESSFUL,
    TaskState.LEASED: RUNNING,
}
_FIELDS: Final = tuple(each.name for each in fields(TaskResult) if each.init)
_log = logging.getLogger(__name__)
_MODES: Final = ("on_commit", "two_phase", "at_once")
_CLUSTER_OPTIONS: Final = ("addresses", "token", "tls_ca")
_TASK_OPTIONS: Final = ("max_attempts", "attempts_max", "backoff", "timeout", "result_ttl")


class CallRecord(Struct):
    """A call and its return value. It is stored as the result, because a done task has no
    payload."""

    args: list[Any]
    kwargs: dict[str, Any]
    headers: dict[str, str]
    began_at_ms: int | None = None
    returned: Any = None


def task_at(path: str) -> Any:
    """Import the Django task at a dotted path; raise UnknownTaskName for anything else."""
    try:
        found = None if "__main__" in path.split(".")[1:] else import_string(path)
    except (ImportError, ValueError, TypeError) as error:
        raise UnknownTaskName(f"cannot import the Django task {path!r}: {error}") from None
    if not isinstance(found, DjangoTask):
        raise UnknownTaskName(f"{path!r} is not a Django task")
    return found


def task_result(alias: str, status: TaskStatus, record: CallRecord) -> Any:
    run_after, priority = record.headers.get("run_after"), record.headers.get("priority")
    task = task_at(status.name or "").using(
        backend=alias,
        queue_name=record.headers.get("queue"),
        priority=priority and int(priority),
        run_after=run_after and datetime.fromisoformat(run_after),
    )
    # A lease in the check queue only resolves a two-phase enqueue, so it is not an attempt.
    is_checked = status.options and status.options.check_queue == status.queue
    state = status.state
    if is_checked and state not in FINISHED_STATES:
        state = TaskState.BLOCKED
    attempts = [(each.worker, each.began_at_ms) for each in status.history if not is_checked]
    if state in (TaskState.LEASED, TaskState.DONE):
        attempts.append((status.worker or "", record.began_at_ms or status.leased_at_ms or 0))
    result = new_result(
        task=task,
        id=str(status.uuid),
        status=_STATUSES.get(state, READY),
        enqueued_at=_time(status.enqueued_at_ms),
        started_at=_time(attempts[0][1] if attempts else None),
        last_attempted_at=_time(attempts[-1][1] if attempts else None),
        finished_at=_time(status.finished_at_ms),
        args=record.args,
        kwargs=record.kwargs,
        backend=alias,
        worker_ids=[worker for worker, _ in attempts],
    )
    for each in status.errors:
        add_error(result, RemoteError.parse(each))
    set_return_value(result, record.returned)
    return result


def new_result(**values: Any) -> Any:
    """Create a `TaskResult` from those values that the installed version has fields for."""
    values = {"errors": [], "worker_ids": [], **values}
    return TaskResult(**{name: values.get(name) for name in _FIELDS})


def add_error(result: Any, error: RemoteError) -> None:
    """Add the error of an attempt. A crash has no exception class and becomes a RuntimeError."""
    path = error.type if "." in error.type else f"builtins.{error.type or 'RuntimeError'}"
    traceback = error.traceback or error.message
    if TaskError is not None:
        result.errors.append(TaskError(exception_class_path=path, traceback=traceback))
    else:
        set_last_error(result, _exception_class(path), traceback)


def _exception_class(path: str) -> type[BaseException] | None:
    try:
        found = None if "__main__" in path.split(".")[1:] else import_string(path)
    except ImportError, ValueError, TypeError:
        return None
    return found if isinstance(found, type) and issubclass(found, BaseException) else None


def _time(at_ms: int | None) -> datetime | None:
    zone = UTC if settings.USE_TZ else None
    return datetime.fromtimestamp(at_ms / 1_000, zone) if at_ms else None


class DjangoApp(App):
    """An App configured by a backend's `OPTIONS`. Invalid options raise InvalidRequest."""

    def __init__(self, alias: str, options: Mapping[str, Any]) -> None:
        reject_unknown_options(
            options, (*_CLUSTER_OPTIONS, *_TASK_OPTIONS, "enqueue", "database"), "OPTIONS"
        )
        self.mode: Final[str] = options.get("enqueue", "on_commit")
        if self.mode not in _MODES:
            raise InvalidRequest(f"enqueue is {self.mode!r}; expected one of {', '.join(_MODES)}")
        self.database: Final[str] = options.get("database", DEFAULT_DB_ALIAS)
        hook = DjangoHook([self.database] if self.mode == "two_phase" else [])
        cluster = {x: options[x] for x in _CLUSTER_OPTIONS if x in options}
        super().__init__(hooks=[hook], serializer=JsonValueSerializer(), **cluster)
        self.autodiscover()
        self._alias = alias
        self._registered: set[str] = set()
        self._declaring = PerProcess(threading.Lock)
        """Another thread may hold the lock during a fork."""
        reject_both_spellings(options)
        given = {RELEASED_SPELLINGS.get(x, x): options[x] for x in _TASK_OPTIONS if x in options}
        self._policies = {"attempts_max": 1} | given
        Policy().with_options(self._policies)

    def raftq_task_for(self, task: Any) -> Task[..., Any]:
        """Return the raftq task that runs a Django task, declaring it if necessary."""
        with self._declaring.get():
            if task.module_path not in self.tasks:
                options = {"name": task.module_path, "queue": task.queue_name, **self._policies}
                function = with_secret_parameters(self._run, task)
                declared = self._declare(function, cast(DeclarationOptions, options))
                own = arguments_of(task.func, declared.name, declared.serializer)
                declared._positional_names = partial(_positional_names, own, takes_context(task))
                bind = signature_of(task.func, follow_wrapped=False).bind
                declared._check_call = partial(bind, None) if takes_context(task) else bind
        return self.tasks[task.module_path]

    def _resolve_task(self, packed: Envelope) -> Task[..., Any]:
        """Return the task that a payload names, importing its module if necessary."""
        return self.tasks.get(packed.name) or self.raftq_task_for(task_at(packed.name))

    @property
    def uses_any_queue(self) -> bool:
        """Whether `QUEUES` is empty, so that workers must discover their queues."""
        return not task_backends[self._alias].queues

    def register_queue_of(self, task: Any) -> None:
        """Make a task's queue known to workers that may not list queues, once per process."""
        queue = task.queue_name
        if queue in self._registered or not self.uses_any_queue:
            return
        try:
            self._access.run(lambda client: register_queue(client, queue, task.module_path))
        except (RequestError, QueueFull) as error:
            advice = "a worker may need -q to serve this queue"
            details = {"queue": queue, "error": str(error), "advice": advice}
            _log.warning("queue_not_registered", extra=details)
        self._registered.add(queue)

    def claims(self, queue: str, task_name: str) -> bool:
        """Return whether a task in an undeclared queue is a Django task for this backend."""
        if queue.startswith(CHECK_QUEUE_PREFIX):
            return False  # The task's transaction may have been rolled back.
        for each in task_backends.all():
            if type(each) is type(task_backends[self._alias]) and queue in each.queues:
                return False  # The queue has workers of its own.
        try:
            task_at(task_name)
        except Exception:  # The name is another program's, and importing it can raise anything.
            return False
        return True

    def _run(self, /, *args: Any, **kwargs: Any) -> CallRecord:
        run, sender = current(), type(task_backends[self._alias])
        status = until_done(self.job(run.task_id).status)
        record = CallRecord(list(args), kwargs, dict(run.headers), status.leased_at_ms)
        result = task_result(self._alias, status, record)

        def finish(outcome: Any) -> None:
            if (run.is_lost or _is_stopped(run)) and not run.is_cancelled:
                return  # The outcome is discarded, and the task runs again.
            object.__setattr__(result, "status", FAILED if run.is_cancelled else outcome)
            object.__setattr__(result, "finished_at", timezone.now())
            set_return_value(result, record.returned)
            task_finished.send_robust(sender, task_result=result)

        try:
            task_started.send(sender, task_result=result)
            context = [TaskContext(task_result=result)] if takes_context(result.task) else []
            record.returned = plain_json(result.task.call(*context, *result.args, **result.kwargs))
            stored = self._storable(self.tasks[run.name], record)
        except BaseException as error:
            if _is_stopped(run) or stop_for_upgrade(error):
                raise  # The task waits, which is not a failure.
            add_error(result, RemoteError.of(error).masked(run.secrets.text))
            if _is_final(error, run, status):
                finish(FAILED)
            raise
        finish(SUCCESSFUL)
        return stored

    def _storable(self, task: Task[..., Any], record: CallRecord) -> CallRecord:
        """Return the record to store as the result, or raise UnstorableResult."""
        # The CLI, the HTTP API and the dashboard show the result.
        secret = task._arguments.secret_places(CallArguments(record.args, record.kwargs))
        record = structs.replace(
            record,
            args=[HIDDEN if at in secret else each for at, each in enumerate(record.args)],
            kwargs={key: HIDDEN if key in secret else each for key, each in record.kwargs.items()},
        )
        try:
            task._encode_result(record)
        except UnstorableResult:
            record = structs.replace(record, args=[], kwargs={})
            task._encode_result(record)
        return record


def _positional_names(own: Arguments, has_context: bool, call: CallArguments) -> list[str]:
    """Return the parameter names of a call's positional arguments, without Django's `context`."""
    injected = 1 if has_context else 0
    try:
        return own.positional_names(call.at(call.skipped + injected))[injected:]
    except InvalidRequest:  # Django does not check the arguments of a call.
        return []


def _is_stopped(run: Context) -> bool:
    """Return whether a durable step has ended the run, even if the task swallowed `Suspended`."""
    journal = None if run._run is None else run._run._journal
    return journal is not None and journal.state.stop is not None


def _is_final(error: BaseException, run: Context, status: TaskStatus) -> bool:
    """Return whether the task has finished when an attempt ends with this exception."""
    if run.is_cancelled:
        return True
    if isinstance(error, Interrupted) and (run.deadline or math.inf) > time.monotonic():
        return False  # The worker is stopping, and requeues the task.
    _, is_final = terms(error)
    journal = None if run._run is None else run._run._journal
    is_final = is_final or (journal is not None and journal.escapes.verdict_of(error).ends_task)
    # The status is from the start of the attempt, and each recorded step resets the count.
    failures = 0 if journal is not None and journal.recorder.has_new_steps else status.failures
    return is_final or failures + 1 >= status.attempts_max
