"""Sends the tasks with which another framework continues accepted work, such as its retries.

They are admitted like the follow-ups of an ack. They are sent as new tasks if some nodes are too
old for that, or if the token lacks the role `work`, as that of Celery's `broker_write_url` may.
"""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Final, TypeVar, Unpack

from raftq.client.arguments.task_options import TaskKeywords
from raftq.client.arguments.times import Duration
from raftq.client.async_client import AsyncClient
from raftq.protocol.commands import EnqueueFollowUps, EnqueuePart
from raftq.protocol.errors import (
    Conflict,
    DiskFull,
    ErrorReason,
    Forbidden,
    QueueFull,
    RaftqError,
    RateLimited,
)
from raftq.protocol.replies import Enqueued, EnqueuedTask
from raftq.protocol.topics import Copy, Published, PublishFollowUp

R = TypeVar("R", Enqueued, Published)
_AS_NEW_TASK: Final = "as_new_task"


async def enqueue_follow_up(
    client: AsyncClient,
    queue: str,
    payload: bytes,
    *,
    timeout: Duration | None = None,
    **options: Unpack[TaskKeywords],
) -> EnqueuedTask:
    call = EnqueueFollowUps([EnqueuePart(queue, [client.new_task(payload, **options)])])
    if (reply := await _call_if_allowed(client, call, Enqueued, timeout)) is not None:
        return reply.tasks[0]
    with _as_new_task():
        return await client.enqueue(queue, payload, timeout=timeout, **options)


async def publish_follow_up(
    client: AsyncClient,
    topic: str,
    payload: bytes,
    *,
    timeout: Duration | None = None,
    **options: Unpack[TaskKeywords],
) -> list[Copy]:
    call = PublishFollowUp(topic, client.new_task(payload, **options))
    if (reply := await _call_if_allowed(client, call, Published, timeout)) is not None:
        return reply.tasks
    with _as_new_task():
        return await client.publish(topic, payload, timeout=timeout, **options)


def is_rejected_as_new_task(error: RaftqError) -> bool:
    """Return whether a worker must not wait, because only its own slots may free the capacity."""
    return _AS_NEW_TASK in error.facts


async def _call_if_allowed(
    client: AsyncClient,
    call: EnqueueFollowUps | PublishFollowUp,
    kind: type[R],
    timeout: Duration | None,
) -> R | None:
    try:
        return await client._call_if_known(call, kind, timeout)
    except Forbidden:
        return None
    except Conflict as error:
        if error.has_reason(ErrorReason.NEEDS_UPGRADE):
            return None
        raise


@contextmanager
def _as_new_task() -> Generator[None]:
    try:
        yield
    except (QueueFull, RateLimited, DiskFull) as error:
        text = (
            f"{error.message} (this message counts as a new task until all nodes run raftq 0.4.0 "
            "or later, and the worker's token has the role work)"
        )
        raise type(error)(text, **{**error.facts, _AS_NEW_TASK: 1}) from None
