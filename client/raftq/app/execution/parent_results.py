"""Passes the results of a task's parents as its first argument."""

from collections.abc import Sequence
from typing import Any

from raftq.app.codecs.pipeline import NO_CODECS, Codecs
from raftq.app.jobs.bulk import gather_in_batches
from raftq.app.serialization import envelope
from raftq.app.serialization.envelope import Envelope
from raftq.app.serialization.serializer import Serializer
from raftq.app.serialization.stored_results import hints_as_tags
from raftq.client.async_client import AsyncClient
from raftq.protocol.fields import TaskState
from raftq.protocol.wire.encoded import PREFIX


async def with_results(
    client: AsyncClient,
    task_id: bytes,
    packed: Envelope,
    serializer: Serializer,
    codecs: Codecs = NO_CODECS,
) -> Envelope:
    """Return the call with its parents' results inserted as the first argument.

    The result of a parent that did not succeed is None.

    Raises:
        RaftqError: The results could not be fetched or decoded.
    """
    takes = packed.extras.takes or 0
    options = (await client.task(task_id)).options
    parents = [] if options is None else options.depends_on[: takes or 1]
    results = await gather_in_batches(
        _result(client, parent, serializer, codecs) for parent in parents
    )
    if takes:
        first = as_list(results, serializer)
    else:
        first = results[0] if results else serializer.encode(None)
    return envelope.with_first(packed, first)


async def _result(
    client: AsyncClient, task_id: bytes, serializer: Serializer, codecs: Codecs
) -> bytes:
    status = await client.task(task_id)
    if status.state is TaskState.DONE and status.result is not None:
        stored = status.result
        plain = await codecs.adecode(stored) if stored.startswith(PREFIX) else stored
        return hints_as_tags(serializer, plain)
    return serializer.encode(None)


def as_list(stored: Sequence[bytes], serializer: Serializer) -> bytes:
    """Combine serialized values into one serialized list, which the task's annotation then
    decodes."""
    if serializer.name == envelope.MSGPACK:
        return envelope.array(stored)
    decode = serializer.decoder(Any)
    return serializer.encode([decode(result) for result in stored])
