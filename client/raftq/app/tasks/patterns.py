"""Support for tasks that listen to topics."""

import re

import msgspec
from msgspec import structs

from raftq.app.tasks.options import DeclarationOptions, Policy
from raftq.client.async_client import AsyncClient
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import BINDING_PATTERN
from raftq.protocol.topics import is_copy
from raftq.protocol.vocabulary import PATTERN_WORDS
from raftq.protocol.wire import envelope


def patterns_of(options: DeclarationOptions, policy: Policy) -> tuple[str, ...]:
    """Return the patterns of `on`, after checking that a binding can express the task's options."""
    on = options.get("on", ())
    try:
        patterns = (on,) if isinstance(on, str) else msgspec.convert(on, tuple[str, ...])
    except msgspec.ValidationError:
        raise InvalidRequest(f"on is {on!r}; expected a pattern such as 'a.*', or a list") from None
    for pattern in patterns:
        if not re.match(BINDING_PATTERN, pattern):
            raise InvalidRequest(f"on is {pattern!r}; it has {PATTERN_WORDS[BINDING_PATTERN]}")
    if patterns and policy.debouncing is not None:
        raise InvalidRequest("a listener cannot be debounced; let it enqueue a debounced task")
    unsupported = [*policy.keys, *(x for x in ("unique_key", "confirm_within") if options.get(x))]
    if patterns and unsupported:
        raise InvalidRequest(
            f"a listener's {unsupported[0]} comes from its publisher: "
            f"app.topic(…, {unsupported[0]}=…).publish(…)"
        )
    return patterns


async def for_listener(
    client: AsyncClient, task_id: bytes, packed: envelope.Envelope
) -> envelope.Envelope:
    """If the task is a copy of a published call, address its envelope to the listener."""
    if not (packed.extras.is_json and is_copy(task_id)):
        return packed
    return structs.replace(packed, name=(await client.task(task_id)).name or packed.name)
