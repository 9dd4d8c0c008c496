"""The backend for Django's tasks framework."""

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, cast

from django.apps import apps
from django.core import checks
from django.db import connections, transaction
from django.utils import timezone
from msgspec import ValidationError

from raftq.client import AsyncClient, InvalidRequest, TaskStatus, UnknownTask
from raftq.client.arguments.error_messages import checked_name
from raftq.client.transport.urls import parse_url
from raftq.django.app import CallRecord, DjangoApp, new_result, task_result
from raftq.django.interface import (
    READY,
    BaseTaskBackend,
    TaskResultDoesNotExist,
    check_package,
    task_enqueued,
)
from raftq.django.json_values import plain_json
from raftq.django.transactions import enqueue_with_commit

_PRIORITY_STEPS: Final = (-99, -49, -9, 0, 1, 5, 10, 50, 100)
"""The thresholds that map Django's priorities (-100 to 100) to raftq's ten levels."""
_apps: Final[dict[str, DjangoApp]] = {}
"""Django creates a backend for each thread. They share one App and its connections."""


class RaftqBackend(BaseTaskBackend):
    """A Django task backend with deferred tasks, async tasks, priorities and results.

    Example:
        TASKS = {
            "default": {"BACKEND": "raftq.django.RaftqBackend", "OPTIONS": {"enqueue": "two_phase"}}
        }

    Options:
        addresses, token, tls_ca: As for `App`. They default to the environment.
        enqueue: When a task is enqueued inside `atomic`: "on_commit" (the default), "at_once", or
            "two_phase", which also survives a crash just after the commit.
        database: The database whose transactions apply. Defaults to "default".
        max_attempts: Failed attempts before a task is dead, 1 by default. Formerly `attempts_max`.
        backoff, timeout, result_ttl: The options of every task, as for `App.task`.
    """

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        check_package()
        super().__init__(alias, params)
        self.options = params.get("OPTIONS", {})  # django-tasks sets this only since 0.9.
        known = {"BACKEND", "QUEUES", "OPTIONS"}
        self._on_commit: bool | None = None
        if hasattr(self, "enqueue_on_commit"):  # django-tasks has this setting until 0.9.
            known.add("ENQUEUE_ON_COMMIT")
            self._on_commit = params.get("ENQUEUE_ON_COMMIT")
        self._unknown_settings = sorted(params.keys() - known)

    @property
    def app(self) -> DjangoApp:
        """The App that enqueues and runs this backend's tasks."""
        key = repr((self.alias, self.options))
        return _apps.get(key) or _apps.setdefault(key, DjangoApp(self.alias, self.options))

    def validate_task(self, task: Any) -> None:
        super().validate_task(task)
        with suppress(InvalidRequest):  # `check` and `enqueue` report the error.
            self.app.raftq_task_for(task)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        self.validate_task(task)
        app, args, kwargs = self.app, plain_json(args), plain_json(kwargs)
        mode = self._mode_of(task)
        headers = {"queue": task.queue_name, "priority": str(int(task.priority))}
        if task.run_after:
            headers["run_after"] = task.run_after.isoformat()
        call = app.raftq_task_for(task).options(
            queue=task.queue_name,
            priority=9 - bisect_right(_PRIORITY_STEPS, task.priority),
            not_before=task.run_after and task.run_after.astimezone(),
            headers=headers,
        )
        draft = call._make_draft(tuple(args), kwargs)
        result = new_result(
            task=task, id=str(draft.id), status=READY, args=args, kwargs=kwargs, backend=self.alias
        )

        def send() -> None:
            if mode != "two_phase":
                app.register_queue_of(task)
                draft.enqueue()
            object.__setattr__(result, "enqueued_at", timezone.now())
            task_enqueued.send(type(self), task_result=result)

        if mode == "two_phase":
            app.register_queue_of(task)
            enqueue_with_commit(draft, app.database)
        if mode != "at_once" and connections[app.database].in_atomic_block:
            transaction.on_commit(send, app.database)
        else:
            send()
        return result

    def _mode_of(self, task: Any) -> str:
        """Return the `enqueue` option, unless `enqueue_on_commit` of django-tasks overrides it."""
        on_commit = getattr(task, "enqueue_on_commit", None)
        on_commit = self._on_commit if on_commit is None else on_commit
        if on_commit is None:
            return self.app.mode
        if not on_commit:
            return "at_once"
        return "on_commit" if self.app.mode == "at_once" else self.app.mode

    def get_result(self, result_id: str) -> Any:
        async def read(client: AsyncClient) -> tuple[bytes | None, TaskStatus]:
            # Read the payload first: if it is already gone, the status has the result.
            return (await client.payload(result_id)), await client.task(result_id)

        app = self.app
        try:
            payload, status = app._access.run(read)
            record = CallRecord([], {}, {})
            if status.result is not None:
                record = cast(CallRecord, app.serializer.decoder(CallRecord)(status.result))
            elif payload is not None:
                call = app._read(payload)
                record = CallRecord(call.args, call.kwargs, dict(call.headers))
            return task_result(self.alias, status, record)
        except (UnknownTask, InvalidRequest, ValidationError) as error:
            raise TaskResultDoesNotExist(result_id) from error

    def check(self, **_: Any) -> Iterator[checks.CheckMessage]:
        where = f"TASKS[{self.alias!r}]"
        for name in self._unknown_settings:
            hint = "The options of raftq, such as `enqueue`, belong in OPTIONS."
            yield checks.Warning(f"the setting {name} has no effect", hint, where, "raftq.W002")
        try:
            app = self.app
            if app.addresses:
                parse_url(app.addresses).addresses()
            for queue in self.queues:
                checked_name("a queue", queue)
            if app.database not in connections:
                raise InvalidRequest(f"database is {app.database!r}, which is not in DATABASES")
        except InvalidRequest as error:
            yield checks.Error(error.message, obj=where, id="raftq.E001")
            return
        if not apps.is_installed("raftq.django"):
            hint = 'Add "raftq.django" to INSTALLED_APPS, and migrate.'
            if app.mode == "two_phase":
                yield checks.Error(
                    "the tables for two_phase are missing", hint, where, "raftq.E002"
                )
            else:
                yield checks.Warning(
                    "manage.py raftq_worker is unavailable", hint, where, "raftq.W001"
                )
