"""The internal tasks that workflows insert between the user's tasks. Every App has them.

They run on ordinary workers. An older worker requeues them, like any task that it does not know.
"""

from typing import Any

import msgspec
from msgspec import structs

from raftq.app.errors.failed_task import FailedTask
from raftq.app.serialization import envelope
from raftq.app.tasks.context import current
from raftq.app.tasks.drafts import Draft
from raftq.protocol.fields import TaskState
from raftq.protocol.options import NewTask


def join(results: list[Any], is_of_joins: bool = False) -> list[Any]:
    """Return the results of up to 1,000 tasks, or flatten the results of up to 1,000 joins."""
    return [each for part in results for each in part] if is_of_joins else results


def when_failed(queue: str, follower: bytes) -> None:
    """Enqueue `follower` with the parent's failure as its first argument, if the parent failed."""
    run = current()
    (parent,) = run.parents()
    status = parent.status()
    if status.state is TaskState.DONE:
        return
    assert run.app is not None
    new = msgspec.msgpack.decode(follower, type=NewTask)
    packed = envelope.unpack(new.payload)
    task = run.app.resolve_task(packed)
    failure = task.serializer.encode(msgspec.to_builtins(FailedTask.of(status)))
    payload = envelope.packed(envelope.with_first(packed, failure))
    new = structs.replace(new, payload=payload)
    run.follow_up(Draft(run.app, queue, new, task.decode_result))
