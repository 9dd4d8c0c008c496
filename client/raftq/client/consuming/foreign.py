"""Messages of other frameworks as payloads, and queues that workers of several kinds share."""

import time
from typing import Final

from msgspec import Raw, msgpack

from raftq.protocol.envelope import VERSION, Envelope, Extras, call_of, packed

FRAMEWORKS: Final = ("kombu", "dramatiq")
_DELAY_MAX_SECONDS: Final = 10.0
_KNOWN_MAX: Final = 100_000


def wrap(framework: str, name: str, message: bytes) -> bytes:
    """Return a payload by which the cluster knows a task's name, and workers whose it is."""
    stored = Raw(msgpack.encode(message))
    return packed(Envelope(VERSION, name, [stored], {}, Extras(serializer=framework)))


def unwrap(framework: str, payload: bytes) -> bytes | None:
    """Return the message in a payload; None if it is for a worker of another kind.

    Raises:
        ValueError: It is for none that is known.
    """
    call = call_of(payload)
    if call is None:
        raise ValueError(f"the payload was written neither by {framework} nor by an App")
    if call.extras.serializer != framework:
        return None
    (stored,) = call.args
    return msgpack.decode(stored, type=bytes)


class PassedOn:
    """Tasks that this worker gave back because they are for one of another kind."""

    def __init__(self) -> None:
        self._since: dict[bytes, float] = {}

    def delay_seconds(self, task_id: bytes) -> float:
        """Return how long to put one off: hardly at first, longer if nobody else takes it."""
        now = time.monotonic()
        if len(self._since) > _KNOWN_MAX:
            self._since.clear()
        return min((now - self._since.setdefault(task_id, now)) / 2, _DELAY_MAX_SECONDS)
