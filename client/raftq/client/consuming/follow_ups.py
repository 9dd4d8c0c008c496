"""Sends the tasks with which another framework continues accepted work, such as its retries.

They are admitted like the follow-ups of an ack. They are sent as new tasks if the nodes are too old
for that, or if the token lacks the role `work`, as that of Celery's `broker_write_url` may.
"""

from contextlib import suppress
from typing import Unpack

from raftq.client.arguments.task_options import TaskKeywords
from raftq.client.arguments.times import Duration
from raftq.client.async_client import AsyncClient
from raftq.protocol.commands import EnqueueFollowUps, EnqueuePart
from raftq.protocol.errors import Forbidden
from raftq.protocol.replies import Enqueued, EnqueuedTask
from raftq.protocol.topics import Copy, Published, PublishFollowUp


async def enqueue_follow_up(
    client: AsyncClient,
    queue: str,
    payload: bytes,
    *,
    timeout: Duration | None = None,
    **options: Unpack[TaskKeywords],
) -> EnqueuedTask:
    call = EnqueueFollowUps([EnqueuePart(queue, [client.new_task(payload, **options)])])
    with suppress(Forbidden):
        if (reply := await client._call_if_known(call, Enqueued, timeout)) is not None:
            return reply.tasks[0]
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
    with suppress(Forbidden):
        if (reply := await client._call_if_known(call, Published, timeout)) is not None:
            return reply.tasks
    return await client.publish(topic, payload, timeout=timeout, **options)
