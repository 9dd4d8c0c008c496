"""Leases tasks, keeps the leases, and reports on them, while its owner does something else.

All that runs on the client's thread, and goes on through any outage. The owner's threads only take
from `_ready`, and hand everything else to that loop.
"""

import asyncio
import atexit
import logging
import os
import re
import secrets
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

from raftq.client.arguments.times import Duration, milliseconds, seconds
from raftq.client.async_client import AsyncClient
from raftq.client.blocking_client import Client
from raftq.client.consuming.foreign import PassedOn
from raftq.client.consuming.outages import until_answered
from raftq.client.methods.leases import error_text
from raftq.protocol import limits
from raftq.protocol.commands import AckItem, ExtendItem, FailItem, RequeueItem
from raftq.protocol.errors import TaskCancelled
from raftq.protocol.replies import LeasedTask

_log = logging.getLogger(__name__)
_READY_MAX: Final = 200
_POLL_SECONDS: Final = 20.0
_GATHER_SECONDS: Final = 0.01
_FLUSH_SECONDS: Final = 10.0


class Consumer:
    """Tasks for a blocking program. Any thread may call it; in a forked child it does nothing.

    Args:
        client: Of the cluster.
        on_ready: Called on the client's thread when `take` has something to tell.
        lease: How long tasks stay this program's when it has died.
    """

    def __init__(
        self, client: Client, on_ready: Callable[[], object], lease: Duration = "30s"
    ) -> None:
        self._client = client
        self._on_ready = on_ready
        self._lease_seconds = seconds(lease)
        self._process = os.getpid()
        host = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname())
        self._worker = f"{host}-{self._process}-{secrets.token_hex(4)}"
        self._queues: list[str] = []
        self._held_max: int | None = None
        self._held: set[int] = set()
        self._ready: deque[LeasedTask] = deque()
        """What is held, and was not taken."""
        self._reports: list[AckItem | FailItem | RequeueItem] = []
        self._passed_on = PassedOn()
        self._error: BaseException | None = None
        self._has_room = asyncio.Event()
        self._polls: list[asyncio.Task[None]] = []
        self._reporting: asyncio.Task[None] | None = None
        self._gathering: asyncio.TimerHandle | None = None
        client.run(self._begin)
        atexit.register(self.close)

    async def _begin(self, client: AsyncClient) -> None:
        self._calls, self._loop = client, asyncio.get_running_loop()
        self._extending = self._start(self._extend())

    # ------------------------------------------------------------ the owner's threads

    def follow(self, queues: Sequence[str], held_max: int | None) -> None:
        """Lease from these queues in turn, while fewer than `held_max` tasks are unreported."""
        self._hand(self._follow, list(queues), held_max)

    def take(self) -> LeasedTask | None:
        """Return a task that is here, without waiting; report on it in the end.

        Raises:
            RaftqError: The cluster refuses this consumer.
        """
        if self._error is not None:
            raise self._error
        with suppress(IndexError):
            while True:
                task = self._ready.popleft()
                if not self._ready and not 0 < (self._held_max or 0) < _READY_MAX:
                    self._hand(self._has_room.set)
                if task.token in self._held and task.queue in self._queues:
                    return task
                self.requeue(task.token)
        return None

    def fetch(self, queue: str) -> LeasedTask | None:
        """Ask the cluster for one task of any queue; report on it in the end."""

        async def lease(client: AsyncClient) -> list[LeasedTask]:
            await self._flush(client)
            leases = await client.lease(queue, worker=self._worker, lease=self._lease_seconds)
            self._held.update(each.token for each in leases)
            return leases

        return next(iter(self._client.run(lease)), None)

    def ack(self, token: int) -> None:
        """Have a task recorded as done."""
        self._hand(self._report, AckItem(token))

    def reject(self, token: int, reason: str) -> None:
        """Have a task recorded as dead."""
        self._hand(self._report, FailItem(token, error_text(reason), is_final=True))

    def fail(self, token: int, reason: str, delay: Duration = 0) -> None:
        """Have an attempt counted; after its last one a task is dead."""
        self._hand(self._report, FailItem(token, error_text(reason), milliseconds(delay)))

    def requeue(self, token: int, delay: Duration = 0) -> None:
        """Have a task given back."""
        self._hand(self._report, RequeueItem(token, milliseconds(delay)))

    def pass_on(self, task: LeasedTask) -> None:
        """Have a task given back that is for a worker of another kind."""
        self.requeue(task.token, self._passed_on.delay_seconds(task.task_id))

    def flush(self) -> None:
        """Wait until all reports are recorded, ten seconds at most."""
        if self._is_usable:
            self._client.run(self._flush)

    def close(self) -> None:
        """Give back all that is unreported, and end; harmless when repeated."""
        atexit.unregister(self.close)
        if self._is_usable:
            self._client.run(self._close)

    @property
    def _is_usable(self) -> bool:
        return self._process == os.getpid() and not self._loop.is_closed()

    def _hand(self, step: Callable[..., None], *arguments: object) -> None:
        if self._is_usable:
            self._loop.call_soon_threadsafe(step, *arguments)

    # ------------------------------------------------------------ the client's thread

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        def on_end(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()):
                self._error = error
                self._on_ready()

        task = self._loop.create_task(work)
        task.add_done_callback(on_end)
        return task

    def _follow(self, queues: list[str], held_max: int | None) -> None:
        self._held_max = held_max
        self._has_room.set()
        if queues == self._queues:
            return
        self._queues = queues
        self._polls = [each for each in self._polls if each.cancelling() or each.cancel()]
        self._polls = [each for each in self._polls if not each.done()]
        for task in self._ready.copy():
            if task.queue not in queues:
                with suppress(ValueError, IndexError):  # The owner is taking it.
                    self._ready.remove(task)
                    self._report(RequeueItem(task.token))
        size = limits.QUEUES_PER_LEASE_MAX
        for at in range(0, len(queues), size):
            self._polls.append(self._start(self._poll(deque(queues[at : at + size]))))

    async def _poll(self, queues: deque[str]) -> None:
        while True:
            room = _READY_MAX - len(self._ready)
            if self._held_max is not None:
                room = min(room, self._held_max - len(self._held))
            if room <= 0 or self._gathering is not None:
                self._has_room.clear()
                await self._has_room.wait()
                continue
            ask = partial(
                self._calls.lease,
                list(queues),
                worker=self._worker,
                count=room,
                lease=self._lease_seconds,
                wait=_POLL_SECONDS,
                request_id=secrets.token_hex(8),
            )
            if leases := await until_answered(ask):
                self._held.update(each.token for each in leases)
                self._ready.extend(leases)
                self._loop.call_soon(self._on_ready)  # Behind the answer to a producer here.
            queues.rotate(-1)

    def _report(self, item: AckItem | FailItem | RequeueItem) -> None:
        if item.token in self._held:
            self._held.remove(item.token)
            self._reports.append(item)
        if 2 * len(self._reports) >= (self._held_max or _READY_MAX):
            self._send()
        elif self._gathering is None:
            self._gathering = self._loop.call_later(_GATHER_SECONDS, self._send)

    def _send(self) -> None:
        """Report, and lease for the room that this makes, in one log entry."""
        if self._gathering is not None:
            self._gathering.cancel()
            self._gathering = None
        self._has_room.set()
        if self._reporting is None or self._reporting.done():
            self._reporting = self._start(self._send_reports())

    async def _send_reports(self) -> None:
        senders: dict[type, Callable[..., Awaitable[object]]] = {
            AckItem: self._calls.ack_many,
            FailItem: self._calls.fail_many,
            RequeueItem: self._calls.requeue_many,
        }
        while self._gathering is None and (some := self._reports[: limits.SETTLED_AT_ONCE]):
            del self._reports[: len(some)]
            for kind, send in senders.items():
                await until_answered(partial(send, [x for x in some if type(x) is kind]))

    async def _extend(self) -> None:
        while True:
            await asyncio.sleep(self._lease_seconds / 3)
            items = [ExtendItem(each, milliseconds(self._lease_seconds)) for each in self._held]
            for at in range(0, len(items), limits.SETTLED_AT_ONCE):
                some = items[at : at + limits.SETTLED_AT_ONCE]
                answers = await until_answered(partial(self._calls.extend_many, some))
                for item, answer in zip(some, answers, strict=True):
                    if answer.error_code and item.token in self._held:
                        if answer.error_code != TaskCancelled.code:
                            _log.warning("a lease ran out; its task may run elsewhere, too")
                        self._report(RequeueItem(item.token))

    async def _flush(self, _: AsyncClient) -> None:
        self._send()
        ending = [each for each in self._polls if each.cancelling()]
        if waits := [*ending, *filter(None, [self._reporting])]:
            await asyncio.wait(waits, timeout=_FLUSH_SECONDS)

    async def _close(self, client: AsyncClient) -> None:
        self._follow([], None)
        for token in list(self._held):
            self._report(RequeueItem(token))
        self._extending.cancel()
        await self._flush(client)
        if self._reporting is not None and not self._reporting.done():
            _log.warning("some reports are not recorded yet; their tasks may run again")
