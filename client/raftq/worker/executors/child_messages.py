"""The messages between a worker and a child process.

Each message on the socket pair is a four-byte length followed by a MessagePack array. A separate
pipe carries short commands, such as to stop the current attempt; EOF on it means that the worker
died. After an upgrade an old worker can start a new child, so tags and field order must not change.

The child keeps the log of its attempt in a nameless file, which the worker reads when the attempt
has ended, so the log survives even SIGKILL. Messages on the socket would load the worker's event
loop with every line, and an interrupt could cut one in half. After the log, that file has the
durable steps that the attempt has begun and not recorded.
"""

import math
import os
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeAlias
from uuid import UUID

import msgspec
from msgspec import Struct

from raftq.app.durable.run.unrecorded_steps import InterruptedStep
from raftq.app.execution.stacks import StackSample
from raftq.app.jobs.feed_buffer import BufferedEntry
from raftq.protocol import limits
from raftq.protocol.commands import RunEnd, SuspendItem, WaitItem
from raftq.protocol.options import NewTask

LENGTH: Final = struct.Struct(">I")
STOP_COMMAND: Final = b"e"
"""The attempt's result is no longer wanted."""
TIME_LIMIT_COMMAND: Final = b"l"
"""The attempt has reached its time limit."""
SAMPLE_COMMAND: Final = b"s"
"""Asks for `Sampled`. An older child would take it for `STOP_COMMAND`; see `ChildReady`."""
CONFIRM_COMMAND: Final = b"f"
"""The cluster has the feed entries up to a position. Only a child that has emitted receives it."""
CONFIRMED: Final = struct.Struct(">QQ")
"""The fencing token and the position that follow `CONFIRM_COMMAND`."""
_LOG_HEADER: Final = struct.Struct(">QI")
"""The attempt's fencing token, and the length of its log or of its tries."""
_TRIES_OFFSET: Final = _LOG_HEADER.size + limits.ATTEMPT_LOG_BYTES_MAX


class RunRequest(Struct, array_like=True, frozen=True):
    """The only message from the worker to the child."""

    payload: bytes
    task_id: bytes
    queue: str
    token: int
    attempt: int
    held_until: float = math.inf
    has_steps: bool = False
    keeps_failures: bool = False
    keeps_feeds: bool = False
    feed_position: int = 0
    combines_waits: bool = False
    accepts_lost_data: bool = False
    """Whether the worker can decode `LostData`."""
    unread_seconds: float = 0.0


class ChildReady(Struct, array_like=True, frozen=True, tag=1):
    """The child has imported the App."""

    can_sample: bool = False


class DeadlineExtended(Struct, array_like=True, frozen=True, tag=2):
    """The attempt may run for `seconds` from now."""

    seconds: float


class RunFailure(Struct, array_like=True, frozen=True):
    """The fields of a `RunFailed`."""

    text: str
    delay_ms: int | None = None
    is_final: bool = False
    is_unread: bool = False
    """Whether the attempt never started because the child cannot decode the payload."""
    is_late: bool = False
    """Whether the attempt never started because its lease may have expired."""
    is_stopped: bool = False
    """Whether a durable task has unwound. With `suspension`, these are a `RunStopped`."""
    suspension: SuspendItem | None = None
    wait: WaitItem | None = None
    """Takes the place of `suspension` for a `WaitItem`, because the items carry no type tag."""
    end: RunEnd | None = None
    """Takes the place of both for the items that have one."""


class RunFinished(Struct, array_like=True, frozen=True, tag=3):
    """The outcome of the attempt, and the child's memory use after it."""

    result: bytes | None
    failure: RunFailure | None
    memory_bytes: int
    follow_ups: list[tuple[str, NewTask]] = []
    has_new_steps: bool = False
    is_final: bool = False


class ProgressReport(Struct, array_like=True, frozen=True, tag=4):
    progress: bytes


class StartupFailed(Struct, array_like=True, frozen=True, tag=5):
    """The child cannot import the App and exits."""

    reason: str


class WaitingForTasks(Struct, array_like=True, frozen=True, tag=6):
    """The attempt waits for these tasks. An empty list means that one such wait has finished."""

    ids: list[UUID]


class NewFeedEntries(Struct, array_like=True, frozen=True, tag=7):
    """The feed entries of an attempt that follow the position `after`."""

    token: int
    after: int
    entries: list[BufferedEntry]


class Sampled(Struct, array_like=True, frozen=True, tag=8):
    """Where the attempt is, by its fencing token. A batch has several."""

    samples: dict[int, StackSample]


class LostData(Struct, array_like=True, frozen=True, tag=9):
    """An attempt has stored a value incompletely."""

    token: int
    notice: str


ChildMessage: TypeAlias = (
    ChildReady
    | Sampled
    | LostData
    | NewFeedEntries
    | DeadlineExtended
    | RunFinished
    | ProgressReport
    | StartupFailed
    | WaitingForTasks
)
_encoder: Final = msgspec.msgpack.Encoder()
decode_request: Final = msgspec.msgpack.Decoder(RunRequest).decode
decode_message: Final[Callable[[bytes], ChildMessage]] = msgspec.msgpack.Decoder(
    ChildMessage
).decode


def frame(message: RunRequest | ChildMessage) -> bytes:
    """Encode a message with its length prefix."""
    body = _encoder.encode(message)
    return LENGTH.pack(len(body)) + body


def write_log(fd: int, token: int, log: bytes) -> None:
    log = log[-limits.ATTEMPT_LOG_BYTES_MAX :]  # Another thread may just have appended to it.
    os.pwrite(fd, _LOG_HEADER.pack(token, len(log)) + log, 0)


def read_log(fd: int, token: int) -> bytes:
    """Return the log of an attempt, which is empty if the file still has an earlier one."""
    with suppress(OSError, struct.error):
        owner, size = _LOG_HEADER.unpack(os.pread(fd, _LOG_HEADER.size, 0))
        if owner == token:
            return os.pread(fd, min(size, limits.ATTEMPT_LOG_BYTES_MAX), _LOG_HEADER.size)
    return b""


def write_tries(fd: int, token: int, tries: list[InterruptedStep]) -> None:
    body = _encoder.encode(tries)
    with suppress(OSError):  # A full disk must not fail the step.
        os.pwrite(fd, _LOG_HEADER.pack(token, len(body)) + body, _TRIES_OFFSET)


def read_tries(fd: int, token: int) -> list[InterruptedStep]:
    with suppress(OSError, struct.error, msgspec.DecodeError):
        owner, size = _LOG_HEADER.unpack(os.pread(fd, _LOG_HEADER.size, _TRIES_OFFSET))
        if owner == token:
            body = os.pread(fd, size, _TRIES_OFFSET + _LOG_HEADER.size)
            return msgspec.msgpack.decode(body, type=list[InterruptedStep])
    return []
