"""Client programs that put load on a simulated or real cluster.

Every call is recorded. The programs misbehave in every way that the guarantees allow: they repeat
calls with the same ids, settle leases that they have lost, and die or pause during a task.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, Final, TypeAlias, TypeVar
from uuid import UUID

from raftq.client.arguments.times import Duration
from raftq.client.async_client import AsyncClient
from raftq.protocol.calls import Call
from raftq.protocol.commands import AckItem, ExtendItem
from raftq.protocol.errors import OutcomeUnknown, RaftqError
from raftq.protocol.fields import Consistency
from raftq.protocol.options import NewTask
from raftq.protocol.replies import LeasedTask, Reply
from raftq.selftest.history import History
from raftq.worker import Run, Worker

QUEUES: Final = ("mail", "thumbnails", "reports")

_TOKENS_KEPT: Final = 30

_LARGE_RESULT_BYTES: Final = 2_000

_UPLOAD_BYTES: Final = 1_000_000

_LATE_REPEATS: Final = 0.2
"""The probability of retrying an old enqueue, whose tasks may have been evicted by then."""

_ENQUEUES_KEPT: Final = 60
R = TypeVar("R", bound=Reply)


@dataclass(frozen=True, slots=True)
class Load:
    """The number and pace of the clients. Times are in seconds."""

    producers: int = 2
    workers: int = 2
    runners: int = 1
    """Workers that use the production `Worker`."""
    readers: int = 1
    levels: tuple[Consistency, ...] = (Consistency.LINEARIZABLE, Consistency.STALE)
    """The consistency of reads. A stale read may go to any node, and reveals the leader."""
    patient: int = 0
    """Workers that keep extending a lease and must never lose it."""
    patient_lease: float = 0.7
    keepers: int = 0
    """Bookkeepers, which know the correct response to each of their calls."""
    pause: float = 0.05
    """The mean time between two calls of one client."""
    call_timeout: float = 2.0
    lease: float = 2.0
    work: float = 0.08
    delay_max: float = 2.0
    large_results: float = 0.0
    """The fraction of acks with a large result, ten of which fill the result storage. If it is
    above 0, producers also retry old enqueues."""
    acks_in_background: bool = False
    """Whether workers let the leader delay most acks."""


class RecordingClient(AsyncClient):
    """The real client, with every call recorded.

    It overrides the one method through which all calls of `AsyncClient` pass. Internal retries are
    therefore part of a single operation, as they are for an application.
    """

    def __init__(
        self, history: History, addresses: str | Sequence[str], *, name: str, **options: Any
    ) -> None:
        super().__init__(addresses, name=name, **options)
        self._history = history
        self._recorded_as = name
        self.last_reply: Reply | None = None

    async def _call(self, call: Call, kind: type[R], timeout: Duration | None) -> R:
        reply = await self._history.record(
            self._recorded_as, call, super()._call(call, kind, timeout)
        )
        self.last_reply = reply
        return reply


@dataclass(slots=True)
class ClientContext:
    client: RecordingClient
    random: Random
    name: str
    is_stopping: Callable[[], bool]

    async def run(self, program: Program) -> None:
        async with self.client:
            await program(self)

    async def pause(self, mean: float) -> None:
        await asyncio.sleep(self.random.expovariate(1 / mean))

    async def run_worker(
        self,
        queues: Sequence[str],
        handle: Callable[[Run], Awaitable[bytes | None]],
        *,
        acks_in_background: bool = False,
        **options: Any,
    ) -> None:
        """Run the production `Worker` until the client is asked to stop."""
        worker = Worker(
            self.client,
            queues,
            handle,
            drain_timeout=1.0,
            about=None,  # The description would contain the real pid and time.
            name=self.name,
            clock=asyncio.get_running_loop().time,
            **options,
        )
        worker._acks_in_background = acks_in_background
        running = asyncio.create_task(worker.run())
        while not (self.is_stopping() or running.done()):
            await asyncio.sleep(0.1)
        worker.stop()
        await running


Program: TypeAlias = Callable[[ClientContext], Awaitable[None]]


def programs_for(load: Load) -> dict[str, Program]:
    """Return the programs by name. The readers query the ids that the producers enqueued last."""
    recent_ids: deque[bytes] = deque(maxlen=200)
    return {
        "producer": partial(producer, load, recent_ids),
        "uploader": uploader,
        "worker": partial(worker, load),
        "runner": partial(runner, load),
        "reader": partial(reader, load, recent_ids),
        "drainer": partial(drainer, load),
    }


async def producer(load: Load, recent_ids: deque[bytes], context: ClientContext) -> None:
    random, number = context.random, 0
    earlier: deque[tuple[str, list[NewTask]]] = deque(maxlen=_ENQUEUES_KEPT)
    while not context.is_stopping():
        queue = random.choice(QUEUES)
        tasks: list[NewTask] = []
        for _ in range(1 if random.random() < 0.7 else random.randint(2, 8)):
            number += 1
            tasks.append(_new_task(context, load, number))
        recent_ids.extend(task.id for task in tasks)
        with suppress(RaftqError):
            await _enqueue(context, queue, tasks)
        if load.large_results:
            earlier.append((queue, tasks))
            if random.random() < _LATE_REPEATS:
                with suppress(RaftqError):
                    await context.client.enqueue_many(*random.choice(earlier))
        await context.pause(load.pause)


def _new_task(context: ClientContext, load: Load, number: int) -> NewTask:
    random = context.random
    is_scheduled = random.random() < 0.15
    return context.client.new_task(
        f"{context.name}/{number}".encode() + random.randbytes(random.choice((0, 20, 200))),
        priority=random.choice((0, 5, 5, 5, 9)),
        delay=random.uniform(0.01, load.delay_max) if is_scheduled else 0,
        attempts_max=random.choice((1, 2, 5)),
    )


async def _enqueue(context: ClientContext, queue: str, tasks: list[NewTask]) -> None:
    """Enqueue, and retry after an unknown outcome or occasionally without a reason."""
    for _ in range(3):
        try:
            await context.client.enqueue_many(queue, tasks)
        except OutcomeUnknown:
            await context.pause(0.2)
        else:
            if context.random.random() < 0.95:
                return


async def uploader(context: ClientContext) -> None:
    """Enqueue one large task, with enough time for a slow link."""
    payload = context.random.randbytes(_UPLOAD_BYTES)
    with suppress(RaftqError):
        await context.client.enqueue(QUEUES[0], payload, attempts_max=1, timeout=30)


async def worker(load: Load, context: ClientContext) -> None:
    """Lease tasks, and settle them in valid and invalid ways."""
    random, client = context.random, context.client
    old_tokens: deque[int] = deque(maxlen=_TOKENS_KEPT)
    leases: list[LeasedTask] = []
    while not context.is_stopping():
        queues = random.sample(QUEUES, random.randint(1, len(QUEUES)))
        request_id = client.new_id().hex()
        wait = random.choice((0.0, 0.5, 2.0))
        try:
            for _ in range(2 if random.random() < 0.1 else 1):
                leases = await client.lease(
                    queues,
                    worker=context.name,
                    count=random.choice((1, 1, 4)),
                    lease=load.lease,
                    wait=wait,
                    request_id=request_id,
                )
        except RaftqError:
            await context.pause(0.2)
            continue
        old_tokens.extend(lease.token for lease in leases)
        await asyncio.gather(*(_settle(context, load, lease) for lease in leases))
        if old_tokens and random.random() < 0.1:
            with suppress(RaftqError):
                await client.ack(random.choice(old_tokens))
        await context.pause(load.pause / 2)


async def _settle(context: ClientContext, load: Load, lease: LeasedTask) -> None:
    random, client = context.random, context.client
    await context.pause(load.work)
    fate = random.random()
    with suppress(RaftqError):
        if fate < 0.70:
            result = _result(random, load)
            if load.acks_in_background and lease.combines_waits and fate < 0.6:
                await client._ack_in_background([AckItem(lease.token, result)])
            else:
                await client.ack(lease.token, result)
            if fate < 0.05:
                await client.ack(lease.token)
        elif fate < 0.78:
            await client.fail(lease.token, "it did not work")
        elif fate < 0.86:
            await client.requeue(lease.token, delay=random.choice((0.0, 0.0, 0.3)))
        elif fate < 0.96:
            for _ in range(random.randint(1, 4)):
                await client.extend(lease.token, load.lease)
                await asyncio.sleep(load.lease * random.uniform(0.2, 0.7))
            await client.ack(lease.token)
        elif fate < 0.98:
            # Act like a frozen worker whose lease may have expired.
            await asyncio.sleep(load.lease * random.uniform(0.9, 2.5))
            await client.ack(lease.token, b"late")


def _result(random: Random, load: Load) -> bytes:
    is_large = load.large_results > 0 and random.random() < load.large_results
    return random.randbytes(_LARGE_RESULT_BYTES if is_large else 8)


async def runner(load: Load, context: ClientContext) -> None:
    async def handle(run: Run) -> bytes:
        await context.pause(load.work)
        if context.random.random() < 0.05:
            raise ValueError("it did not work")
        return run.payload[:8]

    await context.run_worker(
        QUEUES,
        handle,
        concurrency=3,
        lease=load.lease,
        prefetch=None,
        acks_in_background=load.acks_in_background,
    )


async def patient(load: Load, on_lost: Callable[[str], None], context: ClientContext) -> None:
    """Keep extending a short lease, and report if it is lost anyway."""
    lease = load.patient_lease

    async def hold(held: LeasedTask) -> None:
        while not context.is_stopping():
            await asyncio.sleep(lease / 3)
            try:
                await context.client.extend(held.token, lease, timeout=8.0)
            except RaftqError as error:
                if error.code == "lease_lost":
                    on_lost(f"{context.name} lost lease {held.token}, which it extended in time")
                return
        await context.client.requeue(held.token)

    while not context.is_stopping():
        with suppress(RaftqError):
            leases = await context.client.lease(
                list(QUEUES), worker=context.name, lease=lease, wait=0.5
            )
            if leases:
                await hold(leases[0])


async def reader(load: Load, recent_ids: deque[bytes], context: ClientContext) -> None:
    random, client = context.random, context.client
    while not context.is_stopping():
        level = random.choice(load.levels)
        with suppress(RaftqError):
            if recent_ids and random.random() < 0.8:
                task_id = UUID(bytes=_newer(random, recent_ids))
                await client.task(task_id, consistency=level)
            else:
                await client.queue(random.choice(QUEUES), consistency=level)
        await context.pause(load.pause)


def _newer(random: Random, ids: deque[bytes]) -> bytes:
    """Return a random id, with a bias towards newer ones."""
    return ids[-1 - int(len(ids) * random.random() ** 3)]


async def drainer(load: Load, context: ClientContext) -> None:
    """Process tasks until none are left."""
    client = context.client
    while True:
        try:
            leases = await client.lease(
                list(QUEUES), worker=context.name, count=50, lease=load.lease, wait=0.2
            )
            if leases:
                await client.extend_many([ExtendItem(leases[0].token, int(load.lease * 1_000))])
                await client.ack_many([AckItem(lease.token) for lease in leases])
            elif not any([await _waiting(client, queue) for queue in QUEUES]):
                return
        except RaftqError:
            await context.pause(0.1)


async def _waiting(client: RecordingClient, queue: str) -> int:
    counts = (await client.queue(queue)).counts
    return counts["ready"] + counts["leased"] + counts["scheduled"]
