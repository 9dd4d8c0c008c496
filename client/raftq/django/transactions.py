"""A task that exists if and only if a transaction is committed.

The transaction inserts a row with the task's id, and then prepares the task; after the commit it is
confirmed. If that does not come, a worker inserts the same row: the database makes it wait for the
end of the transaction, and refuses it exactly if that was a commit.
"""

import logging
import threading
from collections.abc import Generator, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any, Final, TypeVar

from django.apps import apps
from django.db import (
    DEFAULT_DB_ALIAS,
    Error,
    IntegrityError,
    OperationalError,
    close_old_connections,
    connections,
    transaction,
)
from msgspec import structs

from raftq.client import (
    Client,
    Conflict,
    InvalidRequest,
    LeasedTask,
    RaftqError,
    TaskOptions,
)
from raftq.client.consuming.consumer import Consumer
from raftq.worker import App, Context, Hook, Job
from raftq.worker.hooks import Place
from raftq.worker.tasks.drafts import Draft

R = TypeVar("R")
_log = logging.getLogger(__name__)
_CHECK_AFTER_MS: Final = 5_000
_AGAIN_SECONDS: Final = 2.0
_LOCK_TIMEOUTS: Final = {
    "postgresql": "SET LOCAL lock_timeout = 100",
    "mysql": "SET innodb_lock_wait_timeout = 1",
}


def enqueue_with_commit(draft: Draft[R], using: str = DEFAULT_DB_ALIAS) -> Job[R]:
    """Enqueue `task.draft(…)` with the open transaction of a database; at once if there is none.

    Raises:
        InvalidRequest: It has a unique key, which a task that is rolled back would hold.
        Conflict: There is a task of its id.
        RaftqError: The task will not run; let the transaction fail.
    """
    if not connections[using].in_atomic_block:
        return draft.enqueue()
    options = draft.new_task.options or TaskOptions()
    if options.unique_key is not None:
        raise InvalidRequest("a two-phase task has no unique_key; use a constraint of the database")
    options = structs.replace(
        options, confirm_within_ms=_CHECK_AFTER_MS, check_queue=_check_queue(using)
    )
    with transaction.atomic(using):
        row = _rows("Commit", using).create(task=draft.id)
        job = draft.with_options(options).enqueue()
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
    return f"django.unconfirmed.{_rows('Database', using).get_or_create(id=1)[0].name.hex}"


class DjangoHook(Hook):
    """Drops stale database connections around each run, as Django does around a request.

    Args:
        two_phase: The databases of which workers decide the tasks that nobody confirmed.
    """

    def __init__(self, two_phase: Sequence[str] = (DEFAULT_DB_ALIAS,)) -> None:
        self._databases = two_phase

    def attach(self, app: App) -> None:
        """Remember how to reach the cluster."""
        self._app = app

    @contextmanager
    def running(self, context: Context) -> Generator[None]:
        """Surround a run, in its thread."""
        close_old_connections()
        try:
            yield
        finally:
            close_old_connections()

    @contextmanager
    def working(self, place: Place) -> Generator[None]:
        """Decide unconfirmed tasks for as long as a worker lives."""
        stopped = threading.Event()
        for using in self._databases if place == "worker" else ():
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
                                _decide(client, task, using)
                                consumer.requeue(task.token, _AGAIN_SECONDS)  # If undecided.
                            else:
                                connections[using].close()
                                woken.wait(_AGAIN_SECONDS)
                except (Error, RaftqError) as error:
                    _log.warning("unconfirmed_tasks_wait", extra={"error": repr(error)})
                    connections[using].close()
                    stopped.wait(_AGAIN_SECONDS)


def _decide(client: Client, task: LeasedTask, using: str) -> None:
    try:
        with transaction.atomic(using):
            if statement := _LOCK_TIMEOUTS.get(connections[using].vendor):
                connections[using].cursor().execute(statement)
            _rows("Commit", using).create(task=task.uuid)
            transaction.set_rollback(True, using)
    except OperationalError as error:  # Mostly its transaction goes on; others must not wait.
        _log.info("task_undecided", extra={"task_id": str(task.uuid), "error": str(error)})
        connections[using].close()
    except IntegrityError:
        with suppress(Conflict):  # Somebody cancelled it.
            client.confirm(task.task_id)
        _rows("Commit", using).filter(task=task.uuid).delete()
    else:
        # A row is deleted only after the confirm, which takes the task out of this queue.
        if client.task(task.task_id).queue == task.queue:
            client.cancel(task.task_id)
