"""The internal tasks that workflows insert between the user's tasks. Every App has them.

They run on ordinary workers. An older worker requeues them, like any task that it does not know.
"""

from collections.abc import Callable
from typing import Any
from uuid import UUID

import msgspec
from msgspec import Raw, structs

from raftq.app.context import current
from raftq.app.serialization import envelope
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.tasks.drafts import Draft
from raftq.protocol.fields import OnParentFailure
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.wire.marks import split_array


def join(results: list[Any], is_of_joins: bool = False) -> list[Any]:
    """Return the results of up to 1,000 tasks, or flatten the results of up to 1,000 joins."""
    return [result for part in results for result in part] if is_of_joins else results


def join_for(serializer: Serializer) -> Callable[..., list[Any]]:
    is_msgpack = isinstance(serializer, MsgpackSerializer) and serializer.name == envelope.MSGPACK
    return join_encoded if is_msgpack else join


def join_encoded(results: list[Raw], is_of_joins: bool = False) -> list[Raw]:
    """Join MessagePack results as they are, with their type hints, class tags and unset fields."""
    if is_of_joins:
        results = [Raw(result) for part in results for result in split_array(bytes(part))]
    run = current()
    app = run._app
    if app.strict_values or len(msgspec.msgpack.encode(results)) <= app._codecs.result_bytes_max:
        return results
    run._note_lost_data("the results are too large to keep their types and their unset fields")
    plain = (app.serializer.decoder(Any)(bytes(result)) for result in results)
    return [Raw(app.serializer.encode(result)) for result in plain]


def when_failed(queue: str, follower: bytes, failure: dict[str, str] | None = None) -> None:
    """Enqueue the callback `follower` if the worker has passed the fields of a `FailedTask`."""
    if failure is None:
        return
    run = current()
    assert run.app is not None
    new = msgspec.msgpack.decode(follower, type=NewTask)
    packed = envelope.unpack(new.payload)
    task = run.app._resolve_task(packed)
    if packed.extras.takes is not None:
        packed = envelope.with_first(packed, task.serializer.encode(failure))
    failed_id = UUID(failure["task_id"]).bytes
    packed = structs.replace(packed, extras=structs.replace(packed.extras, failure_of=failed_id))
    options = _as_child(new.options or TaskOptions(), failed_id)
    payload = envelope.packed(packed, run.app._codecs.payload_bytes_max)
    new = structs.replace(new, payload=payload, options=options)
    run.follow_up(Draft(run.app, queue, new, task._decode_result))


def _as_child(options: TaskOptions, failed_id: bytes) -> TaskOptions:
    """Make a failure callback depend on the failed task, so that it waits if that is retried.

    The options stay unchanged if the callback is debounced, which rules out parents, or if it
    already has parents, whose `on_parent_failure` must not be overwritten.
    """
    if options.depends_on or options.debounce_key is not None:
        return options
    return structs.replace(options, depends_on=[failed_id], on_parent_failure=OnParentFailure.RUN)
