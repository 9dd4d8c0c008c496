"""Two-phase enqueues: a task exists if and only if a database transaction commits.

The transaction inserts a row with the task's id and prepares the task, which is confirmed after the
commit. If the confirmation never arrives, a worker tries to insert the same row. The database
blocks that insert until the transaction ends, and rejects it exactly if the transaction committed.
"""

import logging
import threading
from collections.abc import Generator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from typing import Any, Final, TypeVar

from django.apps import apps
from django.db import (
    DEFAULT_DB_ALIAS,
    Error,
    IntegrityError,
    OperationalError,
    connections,
    transaction,
)
from msgspec import structs

from raftq.app.hooks import Place
from raftq.app.tasks.drafts import Draft
from raftq.client import (
    Client,
    Conflict,
    InvalidRequest,
    LeasedTask,
    RaftqError,
    TaskOptions,
)
from raftq.client.arguments.iterables import strings
from raftq.client.consuming.consumer import Consumer
from raftq.django.connections import connections_of_test_case, fresh_connections
from raftq.protocol.placement import spread_group
from raftq.worker import App, Context, Hook, Job

R = TypeVar("R")
_log = logging.getLogger(__name__)
CHECK_QUEUE_PREFIX: Final = "django.unconfirmed."
_CHECK_AFTER_MS: Final = 5_000
_RETRY_SECONDS: Final = 2.0
_LOCK_TIMEOUTS: Final = {
    "postgresql": "SET LOCAL lock_timeout = 100",
    "mysql": "SET innodb_lock_wait_timeout = 1",
}


def enqueue_with_commit(draft: Draft[R], using: str = DEFAULT_DB_ALIAS) -> Job[R]:
    """Enqueue a task atomically with the current transaction, or immediately if there is none.

    Example:
        with transaction.atomic():
            order = Order.objects.create()
            job = enqueue_with_commit(send_invoice.draft(order.id))

    Args:
        draft: The call to enqueue. Its App needs a `DjangoHook`.
        using: The database alias. Defaults to "default".

    Raises:
        InvalidRequest: The task has a unique key, which it would keep holding after a rollback,
            or it is a spread task.
        Conflict: A task with this id already exists.
        RaftqError: The task will not run. Let the error roll back the transaction.
    """
    if spread_group(draft._new_task.id) is not None:
        raise InvalidRequest("a two-phase task needs the home group; set spread=False for it")
    if not connections[using].in_atomic_block:
        return draft.enqueue()
    options = draft._new_task.options or TaskOptions()
    if options.unique_key is not None:
        raise InvalidRequest("a two-phase task cannot have a unique_key; use a database constraint")
    options = structs.replace(
        options, confirm_within_ms=_CHECK_AFTER_MS, check_queue=_check_queue(using)
    )
    with transaction.atomic(using):
        row = _rows("Commit", using).create(task=draft.id)
        job = draft._with_options(options).enqueue()
        if not job.created:
            raise Conflict(f"task {job.id} exists; a two-phase task needs a new id")

    def confirm() -> None:
        job.confirm()
        row.delete()

    transaction.on_commit(confirm, using, robust=True)
    return job


def _rows(model: str, using: str) -> Any:
    return apps.get_model("raftq", model).objects.using(using)


def _check_queue(using: str) -> str:
    return f"{CHECK_QUEUE_PREFIX}{_rows('Database', using).get_or_create(id=1)[0].name.hex}"


class DjangoHook(Hook):
    """Closes stale database connections around each attempt, as Django does around a request.

    A worker has no requests, so without this hook `CONN_MAX_AGE` has no effect, and a task can get
    a connection that the database closed long ago. In testing mode, tasks and steps share the
    transaction of a `TestCase` instead.

    Example:
        app = App(hooks=[DjangoHook()])

    Args:
        two_phase: The databases whose unconfirmed tasks the workers confirm or cancel. Defaults to
            the default database. Pass `[]` if you never call `enqueue_with_commit`.
    """

    def __init__(self, two_phase: Sequence[str] = (DEFAULT_DB_ALIAS,)) -> None:
        self._databases = strings("two_phase", two_phase)

    def attach(self, app: App) -> None:
        self._app = app

    def running(self, context: Context) -> AbstractContextManager[None]:
        """Close stale connections before and after an attempt, including the async ORM's."""
        is_attached = hasattr(self, "_app")  # Another hook may only delegate this method.
        return fresh_connections(is_testing=is_attached and not self._app._access.is_live)

    @contextmanager
    def working(self, place: Place) -> Generator[None]:
        """Resolve unconfirmed tasks in the background while a worker runs."""
        stopped = threading.Event()
        # A `TestCase` never commits, and would not roll back what another connection writes.
        is_needed = place == "worker" and not connections_of_test_case()
        for using in self._databases if is_needed else ():
            threading.Thread(target=self._check, args=(using, stopped), daemon=True).start()
        try:
            yield
        finally:
            stopped.set()

    def _check(self, using: str, stopped: threading.Event) -> None:
        woken = threading.Event()
        with self._app.new_client("django") as client:
            while not stopped.is_set():
                try:
                    with closing(Consumer(client, woken.set)) as consumer:
                        consumer.follow([_check_queue(using)], 1)
                        while not stopped.is_set():
                            woken.clear()
                            if task := consumer.take():
                                _resolve(client, task, using)
                                consumer.requeue(task.token, _RETRY_SECONDS)  # If still unresolved.
                            else:
                                connections[using].close()
                                woken.wait(_RETRY_SECONDS)
                except (Error, RaftqError) as error:
                    _log.warning("unconfirmed_tasks_wait", extra={"error": repr(error)})
                    connections[using].close()
                    stopped.wait(_RETRY_SECONDS)


def _resolve(client: Client, task: LeasedTask, using: str) -> None:
    try:
        with transaction.atomic(using):
            if statement := _LOCK_TIMEOUTS.get(connections[using].vendor):
                connections[using].cursor().execute(statement)
            _rows("Commit", using).create(task=task.uuid)
            transaction.set_rollback(True, using)
    # Usually the transaction is still open. Do not block other tasks.
    except OperationalError as error:
        _log.info("task_undecided", extra={"task_id": str(task.uuid), "error": str(error)})
        connections[using].close()
    except IntegrityError:
        with suppress(Conflict):  # The task was cancelled.
            client.confirm(task.task_id)
        _rows("Commit", using).filter(task=task.uuid).delete()
    else:
        # A row is deleted only after the confirmation, which moves the task out of this queue.
        if client.task(task.task_id).queue == task.queue:
            client.cancel(task.task_id)
