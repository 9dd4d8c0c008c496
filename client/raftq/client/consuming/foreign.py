"""Wraps other frameworks' messages as payloads, so that several kinds of worker can share a
queue."""

import random
import time
from typing import Final

from msgspec import Raw, msgpack

from raftq.protocol.wire.envelope import VERSION, Envelope, Extras, call_of, packed

FRAMEWORKS: Final = ("kombu", "dramatiq")
_DELAY_MAX_SECONDS: Final = 10.0
_KNOWN_MAX: Final = 100_000


def wrap(framework: str, name: str, message: bytes) -> bytes:
    """Return a payload that shows the task's name to the cluster and its framework to workers."""
    stored = Raw(msgpack.encode(message))
    return packed(Envelope(VERSION, name, [stored], {}, Extras(serializer=framework)))


def unwrap(framework: str, payload: bytes) -> bytes | None:
    """Return the message in a payload, or None if it is for another kind of worker.

    Raises:
        ValueError: The payload has an unknown format.
    """
    call = call_of(payload)
    if call is None:
        raise ValueError(f"the payload was written neither by {framework} nor by an App")
    if call.extras.serializer != framework:
        return None
    (stored,) = call.args
    return msgpack.decode(stored, type=bytes)


class PassedOn:
    """Tracks the tasks that this worker requeued because they are for another kind of worker."""

    def __init__(self) -> None:
        self._since: dict[bytes, float] = {}

    def delay_seconds(self, task_id: bytes) -> float:
        """Return a task's requeue delay, which starts at 0 and grows while no worker accepts it."""
        now = time.monotonic()
        if len(self._since) > _KNOWN_MAX:
            self._since.clear()
        delay = min((now - self._since.setdefault(task_id, now)) / 2, _DELAY_MAX_SECONDS)
        # With equal delays, two kinds of worker could receive each other's tasks in turn forever.
        return delay * random.uniform(0.5, 1)
