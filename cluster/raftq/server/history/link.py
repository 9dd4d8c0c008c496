"""Runs the history process and exchanges messages with it. Nothing here blocks the event loop."""

import asyncio
import logging
import os
import socket
import subprocess
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.common.interpreter import module_command
from raftq.history.messages import (
    FRAME_HEAD,
    Answer,
    Batch,
    CheckFile,
    HistoryStatus,
    Request,
    framed,
)
from raftq.protocol import limits

_log = logging.getLogger(__name__)

_BACKLOG_BYTES_MIN: Final = 8 * limits.MIB
"""This much may wait without any free memory, so that a single burst of results leaves no gap."""
_STALLED_SECONDS: Final = 10.0
_RESTART_SECONDS_MAX: Final = 60.0
_EXIT_SECONDS: Final = 2.0
_READS_WAITING_MAX: Final = 10_000
_SEND_BUFFER_BYTES: Final = 2 * limits.MIB
"""A batch that fits is sent with one system call, and wakes the process only once."""
_decode_answer: Final = msgspec.msgpack.Decoder(Answer).decode


@dataclass(frozen=True, slots=True)
class HistoryConfig:
    directory: Path
    kept_ms: int
    bytes_max: int
    free_memory_bytes: Callable[[], int] = lambda: limits.HISTORY_BACKLOG_BYTES_MAX
    disk_floor_bytes: Callable[[], int] = lambda: limits.JOURNAL_RESERVE_BYTES
    """Returns the free disk space for which even readable results are removed."""


class HistoryUnavailable(Exception):
    """The history cannot answer now. The message completes "the history is unavailable: "."""


class _Unanswered(NamedTuple):
    frame: bytearray
    sent_at: float


class HistoryLink:
    """Keeps a history process running. Batches wait for it in memory, up to a limit."""

    def __init__(self, config: HistoryConfig) -> None:
        self.config: Final = config
        self.status: HistoryStatus = HistoryStatus()
        """As of the latest answer."""
        self.starts_total = 0
        self._loop = asyncio.get_running_loop()
        self._number = 0
        self._batches: dict[int, _Unanswered] = {}
        self._backlog_bytes = 0
        self._reads: dict[int, tuple[bytearray, asyncio.Future[Answer]]] = {}
        self._writer: asyncio.StreamWriter | None = None
        self._failure = ""
        self._running: asyncio.Task[None] | None = None

    @property
    def lag_seconds(self) -> float:
        """How long the oldest batch has waited to be written."""
        oldest = next(iter(self._batches.values()), None)
        return 0.0 if oldest is None else self._loop.time() - oldest.sent_at

    @property
    def problem(self) -> str:
        """Why the history is not being written, or an empty string."""
        if problem := self._failure or self.status.problem:
            return problem
        lag = self.lag_seconds
        return f"it is {lag:.0f} s behind" if lag > _STALLED_SECONDS else ""

    def start(self) -> None:
        self._running = self._loop.create_task(self._keep_running())

    async def stop(self) -> None:
        if self._running is not None:
            await cancel_and_wait(self._running)
        self._fail("the node is stopping")

    def _fail(self, reason: str) -> None:
        """Fail the waiting reads, and further ones until a process answers again."""
        self._failure = reason
        reads, self._reads = self._reads, {}
        for _, answered in reads.values():
            if not answered.done():
                answered.set_exception(HistoryUnavailable(reason))

    def send(self, batch: Batch) -> bool:
        """Queue a batch. Return False if the backlog is full; the next batch then leaves a gap."""
        # The socket's buffer is as large as the backlog, and may be copied when it grows.
        fitting_bytes = max(self.config.free_memory_bytes(), _BACKLOG_BYTES_MIN)
        if self._backlog_bytes > min(limits.HISTORY_BACKLOG_BYTES_MAX, fitting_bytes):
            return False
        frame = self._write(batch)
        self._batches[self._number] = _Unanswered(frame, self._loop.time())
        self._backlog_bytes += len(frame)
        return True

    @property
    def is_catching_up(self) -> bool:
        """Whether the backlog is large, and waiting would make it smaller."""
        return self._backlog_bytes > limits.MIB and not self.problem

    async def until_caught_up(self, deadline: float) -> None:
        while self.is_catching_up and self._loop.time() < deadline:
            await asyncio.sleep(0.01)

    def notify(self, request: Request) -> None:
        """Send a request whose answer does not matter."""
        if not self.problem:
            self._write(request)

    async def ask(self, request: Request, kind: Any, seconds: float) -> Any:
        """Return the answer to a request, which reflects all earlier batches that were written.

        Raises:
            HistoryUnavailable: The process is not running, failed, or took too long.
        """
        is_stalled = self.lag_seconds > _STALLED_SECONDS
        if self._failure or is_stalled or len(self._reads) >= _READS_WAITING_MAX:
            raise HistoryUnavailable(self.problem or "too many reads are waiting")
        answered: asyncio.Future[Answer] = self._loop.create_future()
        frame = self._write(request)
        self._reads[self._number] = frame, answered
        try:
            async with asyncio.timeout(seconds):
                answer = await answered
        except TimeoutError:
            raise HistoryUnavailable("it did not answer in time") from None
        if answer.error:
            raise HistoryUnavailable(answer.error)
        try:
            return msgspec.msgpack.decode(answer.body, type=kind)
        except msgspec.DecodeError as error:
            self.notify(CheckFile())
            raise HistoryUnavailable(f"its answer is malformed: {error}") from None

    def _write(self, request: Request) -> bytearray:
        self._number += 1
        frame = framed((self._number, request))
        if self._writer is not None and not self._writer.is_closing():
            self._writer.write(frame)
        return frame

    async def _keep_running(self) -> None:
        pause_seconds = 0.25
        while True:
            began_at = self._loop.time()
            try:
                reason = await self._run_process()
            except (OSError, asyncio.IncompleteReadError) as error:
                is_exit = isinstance(error, ConnectionError | asyncio.IncompleteReadError)
                reason = "its process exited" if is_exit else str(error)
            _log.error("history_stopped", extra={"reason": reason})
            self._fail(reason)
            is_new_failure = self._loop.time() - began_at > _RESTART_SECONDS_MAX
            pause_seconds = 0.5 if is_new_failure else min(2 * pause_seconds, _RESTART_SECONDS_MAX)
            await asyncio.sleep(pause_seconds)

    async def _run_process(self) -> str:
        """Run one process, and return the reason for which it gave up."""
        ours, theirs = socket.socketpair()
        with ours:
            with suppress(OSError):  # The system may limit the size.
                ours.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
            with theirs:
                config = self.config
                arguments = (theirs.fileno(), os.getpid(), config.kept_ms, config.bytes_max)
                process = subprocess.Popen(
                    [
                        *module_command("raftq.history.process", safe_path=True),
                        *map(str, (*arguments, config.directory)),
                    ],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.DEVNULL,
                    pass_fds=[theirs.fileno()],
                )
            try:
                reader, writer = await asyncio.open_unix_connection(sock=ours)
                try:
                    return await self._exchange(reader, writer)
                finally:
                    self._writer = None
                    writer.transport.abort()
            finally:
                await self._reap(process)

    async def _exchange(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> str:
        self._writer = writer
        self.starts_total += 1
        for _, (frame, _) in sorted({**self._batches, **self._reads}.items()):
            writer.write(frame)
        while True:
            (size,) = FRAME_HEAD.unpack(await reader.readexactly(FRAME_HEAD.size))
            answer = _decode_answer(await reader.readexactly(size))
            if not answer.number:
                return answer.error
            if answer.status.problem and answer.status.problem != self.status.problem:
                _log.error("history_not_written", extra={"reason": answer.status.problem})
            self.status, self._failure = answer.status, ""
            if (batch := self._batches.pop(answer.number, None)) is not None:
                self._backlog_bytes -= len(batch.frame)
            elif (read := self._reads.pop(answer.number, None)) and not read[1].done():
                read[1].set_result(answer)

    async def _reap(self, process: subprocess.Popen[bytes]) -> None:
        """Wait briefly for a process whose socket is closed, and then kill it."""
        ends_at = self._loop.time() + _EXIT_SECONDS
        try:
            while process.poll() is None and self._loop.time() < ends_at:
                await asyncio.sleep(0.01)
        finally:
            process.kill()
            with suppress(subprocess.TimeoutExpired):  # A hanging disk delays even SIGKILL.
                process.wait(0.05)
