"""The backend of Django's tasks."""

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from django.apps import apps
from django.core import checks
from django.db import connections, transaction
from django.utils import timezone
from msgspec import ValidationError, msgpack

from raftq.client import AsyncClient, InvalidRequest, TaskStatus, UnknownTask
from raftq.client.arguments.error_messages import checked_name
from raftq.client.transport.endpoints import parse_addresses
from raftq.django.app import DjangoApp
from raftq.django.interface import BaseTaskBackend, base, exceptions, normalize_json, signals
from raftq.django.results import Record, task_result
from raftq.django.transactions import enqueue_with_commit

_PRIORITY_STEPS: Final = (-99, -49, -9, 0, 1, 5, 10, 50, 100)
"""From each of Django's priorities on, a task has the next higher one of raftq's ten."""
_apps: Final[dict[str, DjangoApp]] = {}
"""Django makes a backend for each thread; they share their connections."""


class RaftqBackend(BaseTaskBackend):
    """Implements what Django documents for a backend; docs/howto/django.md has its `OPTIONS`."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    @property
    def app(self) -> DjangoApp:
        """The App behind it."""
        key = repr((self.alias, self.options))
        return _apps.get(key) or _apps.setdefault(key, DjangoApp(self.alias, self.options))

    def validate_task(self, task: Any) -> None:
        super().validate_task(task)
        with suppress(InvalidRequest):  # `check` tells it, and so does an enqueue.
            self.app.twin_of(task)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        self.validate_task(task)
        app, args, kwargs = self.app, normalize_json(args), normalize_json(kwargs)
        headers = {"queue": task.queue_name, "priority": str(int(task.priority))}
        if task.run_after:
            headers["run_after"] = task.run_after.isoformat()
        draft = (
            app.twin_of(task)
            .options(
                queue=task.queue_name,
                priority=9 - bisect_right(_PRIORITY_STEPS, task.priority),
                not_before=task.run_after and task.run_after.astimezone(),
                headers=headers,
            )
            .make_draft(tuple(args), kwargs)
        )
        result = base.TaskResult(
            task=task,
            id=str(draft.id),
            status=base.TaskResultStatus.READY,
            args=args,
            kwargs=kwargs,
            backend=self.alias,
            errors=[],
            worker_ids=[],
            **dict.fromkeys(("enqueued_at", "started_at", "last_attempted_at", "finished_at")),
        )

        def send() -> None:
            if app.mode != "two_phase":
                draft.enqueue()
            object.__setattr__(result, "enqueued_at", timezone.now())
            signals.task_enqueued.send(type(self), task_result=result)

        if app.mode == "two_phase":
            enqueue_with_commit(draft, app.database)
        if app.mode != "at_once" and connections[app.database].in_atomic_block:
            transaction.on_commit(send, app.database)
        else:
            send()
        return result

    def get_result(self, result_id: str) -> Any:
        async def read(client: AsyncClient) -> tuple[bytes | None, TaskStatus]:
            # In this order: if the payload is gone, the result is there.
            return (await client.payload(result_id)), await client.task(result_id)

        app = self.app
        try:
            payload, status = app.access.run(read)
            record = Record([], {}, {})
            if status.result is not None:
                record = msgpack.decode(status.result, type=Record)
            elif payload is not None:
                call = app.read(payload)
                record = Record(call.args, call.kwargs, dict(call.headers))
            return task_result(self.alias, status, record)
        except (UnknownTask, InvalidRequest, ValidationError) as error:
            raise exceptions.TaskResultDoesNotExist(result_id) from error

    def check(self, **_: Any) -> Iterator[checks.CheckMessage]:
        where = f"TASKS[{self.alias!r}]"
        try:
            app = self.app
            if app.addresses:
                parse_addresses(app.addresses)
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
                yield checks.Error("two_phase lacks its tables", hint, where, "raftq.E002")
            else:
                yield checks.Warning(
                    "there is no manage.py raftq_worker", hint, where, "raftq.W001"
                )
