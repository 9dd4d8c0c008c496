"""What the cluster knows of a task, as Django's `TaskResult`."""

from datetime import UTC, datetime
from typing import Any, Final

from django.conf import settings
from django.utils.module_loading import import_string
from msgspec import Struct

from raftq.client import TaskState, TaskStatus
from raftq.django.interface import base
from raftq.protocol.fields import OVER
from raftq.worker.errors import UnknownTaskName
from raftq.worker.errors.remote_error import RemoteError

_STATUSES: Final = {
    **dict.fromkeys(OVER, "FAILED"),
    TaskState.DONE: "SUCCESSFUL",
    TaskState.LEASED: "RUNNING",
}


class Record(Struct):
    """A call. It is also the task's result, because a payload goes when its task is done."""

    args: list[Any]
    kwargs: dict[str, Any]
    headers: dict[str, str]
    began_at_ms: int | None = None
    returned: Any = None


def task_at(path: str) -> Any:
    """Return the task of a dotted path, and nothing else that has one.

    Raises:
        UnknownTaskName: There is none.
    """
    try:
        found = None if "__main__" in path.split(".")[1:] else import_string(path)
    except (ImportError, ValueError, TypeError) as error:
        raise UnknownTaskName(f"no task of Django is named {path!r}: {error}") from None
    if not isinstance(found, base.Task):
        raise UnknownTaskName(f"{path!r} is no task of Django")
    return found


def task_result(alias: str, status: TaskStatus, record: Record) -> Any:
    """Return what Django is told."""
    run_after, priority = record.headers.get("run_after"), record.headers.get("priority")
    task = task_at(status.name or "").using(
        backend=alias,
        queue_name=record.headers.get("queue"),
        priority=priority and int(priority),
        run_after=run_after and datetime.fromisoformat(run_after),
    )
    is_checked = status.options and status.options.check_queue == status.queue
    state = TaskState.BLOCKED if is_checked and status.state not in OVER else status.state
    runs = [(each.worker, each.began_at_ms) for each in status.history if not is_checked]
    if state in (TaskState.LEASED, TaskState.DONE):
        runs.append((status.worker or "", record.began_at_ms or status.leased_at_ms or 0))
    result = base.TaskResult(
        task=task,
        id=str(status.uuid),
        status=base.TaskResultStatus(_STATUSES.get(state, "READY")),
        enqueued_at=_time(status.enqueued_at_ms),
        started_at=_time(runs[0][1] if runs else None),
        last_attempted_at=_time(runs[-1][1] if runs else None),
        finished_at=_time(status.finished_at_ms),
        args=record.args,
        kwargs=record.kwargs,
        backend=alias,
        errors=[task_error(RemoteError.parse(each)) for each in status.errors],
        worker_ids=[worker for worker, _ in runs],
    )
    object.__setattr__(result, "_return_value", record.returned)
    return result


def task_error(error: RemoteError) -> Any:
    """Return the error of a run; a crash has no class of its own."""
    path = error.type if "." in error.type else f"builtins.{error.type or 'RuntimeError'}"
    return base.TaskError(exception_class_path=path, traceback=error.traceback or error.message)


def _time(at_ms: int | None) -> datetime | None:
    return (
        datetime.fromtimestamp(at_ms / 1_000, UTC if settings.USE_TZ else None) if at_ms else None
    )
