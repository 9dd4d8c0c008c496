"""What clients observed: every call with its times, outcome and reply.

Times are milliseconds on the harness's monotonic clock, which is virtual in a simulation. A call
takes effect between `invoked_at_ms` and `ended_at_ms`. If its outcome is unknown, it may take
effect at any time after its invocation, or never.
"""

import os
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from enum import StrEnum
from pathlib import Path
from typing import Final, TypeVar

import msgspec
from msgspec import Struct

from raftq.protocol.calls import Call
from raftq.protocol.errors import RaftqError, RequestError, UnavailableError
from raftq.protocol.replies import Reply

R = TypeVar("R", bound=Reply)


class Outcome(StrEnum):
    OK = "ok"
    """The call returned a reply. Individual items of a settlement may still be rejected."""
    REFUSED = "refused"
    """The request was rejected and had no effect."""
    UNAVAILABLE = "unavailable"
    """The cluster could not serve the request, which had no effect."""
    UNKNOWN = "unknown"
    """The call may have taken effect, may do so later, or may never do so."""
    NEVER_ENDED = "never_ended"
    """The harness stopped or the client died before the response arrived."""


class RecordedCall(Struct):
    client: str
    number: int
    """The call's position in the history, from 0."""
    call: Call
    invoked_at_ms: float
    ended_at_ms: float | None = None
    outcome: Outcome = Outcome.NEVER_ENDED
    reply: Reply | None = None
    error_code: str = ""

    @property
    def may_have_happened(self) -> bool:
        """False only if the cluster reported that the call had no effect."""
        return self.outcome not in (Outcome.REFUSED, Outcome.UNAVAILABLE)

    def ended_before(self, other: RecordedCall) -> bool:
        return self.ended_at_ms is not None and self.ended_at_ms < other.invoked_at_ms

    def __str__(self) -> str:
        ended = "…" if self.ended_at_ms is None else f"{self.ended_at_ms:g}"
        answer = self.error_code or self.reply or ""
        return (
            f"#{self.number} {self.client} [{self.invoked_at_ms:g}, {ended}] ms "
            f"{self.call!r:.300} -> {self.outcome} {answer!s:.300}".rstrip()
        )


class History:
    """All calls of a run in order of invocation, timed by the clock `now_ms`."""

    def __init__(self, now_ms: Callable[[], float] = lambda: 0.0) -> None:
        self.now_ms = now_ms
        self.operations: list[RecordedCall] = []

    def __len__(self) -> int:
        return len(self.operations)

    def __iter__(self) -> Iterator[RecordedCall]:
        return iter(self.operations)

    async def record(self, client: str, call: Call, response: Awaitable[R]) -> R:
        """Await the response to a call, and record its start and its outcome."""
        operation = self.invoke(client, call)
        try:
            reply = await response
        except BaseException as error:
            self.fail(operation, error)
            raise
        self.ok(operation, reply)
        return reply

    def invoke(self, client: str, call: Call) -> RecordedCall:
        """Record the start of a call. Pass the result to `ok` or `fail` later."""
        operation = RecordedCall(client, len(self.operations), call, self.now_ms())
        self.operations.append(operation)
        self._on_change(operation)
        return operation

    def ok(self, operation: RecordedCall, reply: Reply) -> None:
        operation.ended_at_ms = self.now_ms()
        operation.outcome = Outcome.OK
        operation.reply = reply
        self._on_change(operation)

    def fail(self, operation: RecordedCall, error: BaseException) -> None:
        """Record a failed call. The outcome is unknown unless the error rules out any effect."""
        operation.ended_at_ms = self.now_ms()
        operation.error_code = error.code if isinstance(error, RaftqError) else type(error).__name__
        match error:
            case RequestError():
                operation.outcome = Outcome.REFUSED
            case UnavailableError():
                operation.outcome = Outcome.UNAVAILABLE
            case _:
                operation.outcome = Outcome.UNKNOWN
        self._on_change(operation)

    def _on_change(self, operation: RecordedCall) -> None:
        """Called when a call starts and when it ends, so that a subclass can store it."""


_encode: Final = msgspec.json.Encoder().encode
_decoder: Final = msgspec.json.Decoder(RecordedCall)


def dump_history(history: Iterable[RecordedCall]) -> Iterator[bytes]:
    for operation in history:
        yield _encode(operation) + b"\n"


def load_history(lines: Iterable[bytes]) -> History:
    history = History()
    history.operations.extend(_decoder.decode(line) for line in lines if line.strip())
    return history


def now_ms() -> float:
    return time.monotonic() * 1_000


class WrittenHistory(History):
    """A history that is written to a file, so that it survives a killed client.

    Each call is written when it starts and again when it returns, and the last line for a call
    wins. The kernel keeps what a killed process has written, so an interrupted call appears as
    pending. All clients use the host's CLOCK_MONOTONIC.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(now_ms)
        flags = os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_APPEND
        self._file = os.open(path, flags, 0o600)

    def _on_change(self, operation: RecordedCall) -> None:
        os.write(self._file, b"".join(dump_history([operation])))


def read_histories(paths: Iterable[Path]) -> History:
    """Merge the histories of several clients in order of invocation.

    A truncated last line, from a client that died while writing it, is ignored.
    """
    history = History(now_ms)
    for path in paths:
        lines = path.read_bytes().split(b"\n")[:-1]
        latest = {each.number: each for each in load_history(lines)}
        history.operations += latest.values()
    history.operations.sort(key=lambda each: each.invoked_at_ms)
    for number, operation in enumerate(history):
        operation.number = number
    return history
