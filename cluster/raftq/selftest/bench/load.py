"""A load generator process: `python -m …load ADDRESSES JSON`.

It connects, prints `ready`, starts when it reads a line on stdin, and prints its result as one JSON
object. Timestamps come from the monotonic clock, which all processes of a machine share.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any, Final, TypeAlias

from msgspec import msgpack

from raftq.client import AckItem, AsyncClient, LeasedTask, NewTask, RaftqError
from raftq.protocol.wire.envelope import VERSION
from raftq.selftest.bench.results import percentile

READY: Final = "ready"
NAME: Final = "send_receipt"
RARE_NAME: Final = "send_refund"
"""One call in 10,000 has this name."""
_LEASE: Final = "600s"
_EMPTY_WAIT: Final = 1.0
CALL_SECONDS: Final = 60.0
_STAMP: Final = "%018.6f"
_STAMP_BYTES: Final = 18
_TIMER_ERROR_SECONDS: Final = 0.002
"""Timer lateness up to this is not caused by the cluster, and does not count as latency."""
_CALLS_WITHOUT_PAUSE: Final = 100
"""A generator that falls behind still yields to the event loop to read responses."""


@dataclass(frozen=True, slots=True)
class LoadSpec:
    """The parameters of one load process.

    Attributes:
        role: A key of `_ROLES` in `module`.
        seconds: The duration if `tasks` is 0. Consumers also wait this long for tasks.
        tasks: How many tasks to process, or 0 for as many as the time allows.
        callers: The number of concurrent calls.
        batch: Tasks per call.
        rate: Tasks offered per second, for the `pace` role.
        name: The worker name.
        has_calls: Whether payloads are an App's calls with distinct arguments.
        result_bytes: The size of each result.
        key_option: The option, such as `fair_key`, in which the `enqueue` role gives tasks a key.
        keys: The number of different keys, or 0 to give each task its own.
    """

    role: str
    queue: str
    seconds: float = 0.0
    tasks: int = 0
    callers: int = 1
    batch: int = 1
    payload_bytes: int = 256
    rate: int = 0
    name: str = "bench"
    module: str = "raftq.selftest.bench.load"
    has_calls: bool = False
    result_bytes: int = 0
    key_option: str = ""
    keys: int = 0


@dataclass(slots=True)
class LoadResult:
    tasks: int = 0
    began_at: float = 0.0
    ended_at: float = 0.0
    cpu_seconds: float = 0.0
    p50_ms: float = 0.0
    p99_ms: float = 0.0


class LoadRun:
    def __init__(self, client: AsyncClient, load: LoadSpec) -> None:
        self.client = client
        self.load = load
        self.tasks = 0
        self.latencies_ms: list[float] = []
        self.ended_at = self.began_at = time.monotonic()
        self._claimed = 0
        self._calls = 0
        self._keyed = 0
        self._payload = b"x" * load.payload_bytes
        self._result = b"r" * load.result_bytes or None

    def payloads(self, count: int) -> list[bytes]:
        if not self.load.has_calls:
            return [self._payload] * count
        first, self._calls = self._calls + 1, self._calls + count
        return [_call_payload(number) for number in range(first, first + count)]

    def with_key(self, payload: bytes) -> NewTask:
        self._keyed += 1
        number = self._keyed % self.load.keys if self.load.keys else self._keyed
        options: dict[str, Any] = {self.load.key_option: f"key-{number:07}"}
        return self.client.new_task(payload, **options)

    def has_timed_out(self) -> bool:
        return time.monotonic() >= self.began_at + self.load.seconds

    def claim(self) -> int:
        """Return the number of tasks for the next call, or 0 if the load has finished."""
        load = self.load
        if not load.tasks:
            return 0 if self.has_timed_out() else load.batch
        count = min(load.batch, load.tasks - self._claimed)
        self._claimed += count
        return count

    def unclaim(self, count: int) -> None:
        self._claimed -= count

    def record(self, tasks: int, since: float) -> None:
        self.ended_at = time.monotonic()
        self.latencies_ms.append((self.ended_at - since) * 1_000)
        self.tasks += tasks

    async def repeat(self, call: Callable[[int], Awaitable[object]]) -> None:
        """Let all callers repeat and time a call, which receives its number of tasks."""

        async def caller() -> None:
            while count := self.claim():
                since = time.monotonic()
                await call(count)
                self.record(count, since)

        await asyncio.gather(*(caller() for _ in range(self.load.callers)))

    async def ack(self, leases: list[LeasedTask]) -> None:
        if len(leases) == 1:
            await self.client.ack(leases[0].token, self._result)
        else:
            await self.client.ack_many([AckItem(lease.token, self._result) for lease in leases])

    async def lease(self, worker: str, count: int) -> list[LeasedTask]:
        queue = self.load.queue
        return await self.client.lease(
            queue, worker=worker, count=count, lease=_LEASE, wait=_EMPTY_WAIT
        )


async def wait_until(is_reached: Callable[[], bool], what: str, poll: float = 0.02) -> None:
    deadline = time.monotonic() + CALL_SECONDS
    while not is_reached():
        if time.monotonic() > deadline:
            raise RuntimeError(f"timed out after {CALL_SECONDS:g} s waiting for {what}")
        await asyncio.sleep(poll)


def polls(what: str, timeout_seconds: float, interval_seconds: float = 0.02) -> Iterator[None]:
    """Yield after each interval, starting at once. Raises RuntimeError at the timeout."""
    deadline = time.monotonic() + timeout_seconds
    while time.monotonic() < deadline:
        yield
        time.sleep(interval_seconds)
    raise RuntimeError(f"timed out waiting for {what}")


def _call_payload(number: int) -> bytes:
    name = RARE_NAME if number % 10_000 == 2 else NAME
    return msgpack.encode(
        (VERSION, name, (f"customer{number}@example.org",), {"order": number}, {})
    )


async def enqueue(run: LoadRun) -> None:
    if run.load.key_option:
        queue, enqueue_many = run.load.queue, run.client.enqueue_many
        await run.repeat(lambda count: enqueue_many(queue, map(run.with_key, run.payloads(count))))
    elif run.load.batch == 1:
        await run.repeat(lambda _: run.client.enqueue(run.load.queue, run.payloads(1)[0]))
    else:
        await run.repeat(lambda count: run.client.enqueue_many(run.load.queue, run.payloads(count)))


async def consume(run: LoadRun) -> None:
    """Lease and ack `tasks` tasks, or until the time is up and the queue stays empty."""
    load = run.load

    async def caller(number: int) -> None:
        while count := run.claim() if load.tasks else load.batch:
            since = time.monotonic()
            leases = await run.lease(f"{load.name}-{number}", count)
            run.unclaim(count - len(leases))
            if leases:
                await run.ack(leases)
                run.record(len(leases), since)
            elif run.has_timed_out():
                return

    await asyncio.gather(*(caller(number) for number in range(load.callers)))


async def complete(run: LoadRun) -> None:
    """Enqueue, lease and ack one batch after the other, so that no backlog builds up."""
    load = run.load

    async def caller(number: int) -> None:
        while count := run.claim():
            since = time.monotonic()
            await run.client.enqueue_many(load.queue, run.payloads(count))
            await run.ack(await run.lease(f"{load.name}-{number}", count))
            run.record(count, since)

    await asyncio.gather(*(caller(number) for number in range(load.callers)))


async def pace(run: LoadRun) -> None:
    """Offer tasks at a fixed rate, without waiting for responses.

    To avoid coordinated omission, a call that starts late is timed from when it was due.
    """
    load = run.load
    filler = b"x" * max(load.payload_bytes - _STAMP_BYTES, 0)
    count = int(load.rate * load.seconds)

    async def one(since: float) -> None:
        await run.client.enqueue(load.queue, (_STAMP % since).encode() + filler)
        run.record(1, since)

    async with asyncio.TaskGroup() as calls:
        sent = 0
        while sent < count:
            due = run.began_at + sent / load.rate
            now = time.monotonic()
            if now < due:
                await asyncio.sleep(due - now)
            else:
                calls.create_task(one(now if now - due < _TIMER_ERROR_SECONDS else due))
                sent += 1
                if not sent % _CALLS_WITHOUT_PAUSE:
                    await asyncio.sleep(0)


async def receive(run: LoadRun) -> None:
    """Receive paced tasks and record their age. Like a worker, lease while acks are in flight."""
    async with asyncio.TaskGroup() as acks:
        while run.tasks < run.load.tasks and not run.has_timed_out():
            leases = await run.lease(run.load.name, count=16)
            for lease in leases:
                run.record(1, since=float(lease.payload[:_STAMP_BYTES]))
            if leases:
                acks.create_task(run.ack(leases))
    run.ended_at = time.monotonic()


Role: TypeAlias = Callable[[LoadRun], Awaitable[None]]
_ROLES: Final[dict[str, Role]] = {
    "enqueue": enqueue,
    "consume": consume,
    "complete": complete,
    "pace": pace,
    "receive": receive,
}


async def perform(addresses: str, load: LoadSpec, role: Role) -> LoadResult:
    async with AsyncClient(addresses, timeout=CALL_SECONDS, name=load.name) as client:
        await client.cluster()
        print(READY, flush=True)
        if not await asyncio.to_thread(sys.stdin.readline):
            sys.exit("the benchmark process has exited")
        cpu = time.process_time()
        run = LoadRun(client, load)
        await role(run)
        used = time.process_time() - cpu
    times = run.latencies_ms or [0.0]
    p50, p99 = percentile(times, 50), percentile(times, 99)
    return LoadResult(run.tasks, run.began_at, run.ended_at, used, p50, p99)


def main(roles: Mapping[str, Role] = _ROLES) -> None:
    addresses, text = sys.argv[1:]
    os.environ["RAFTQ_ADDRESSES"] = addresses  # For the roles that use an App.
    load = LoadSpec(**json.loads(text))
    failures: list[Exception] = []
    try:
        print(json.dumps(asdict(asyncio.run(perform(addresses, load, roles[load.role])))))
    except* RaftqError as errors:
        failures += errors.exceptions
    if failures:
        sys.exit(f"{load.role}: {failures[0]}")


if __name__ == "__main__":
    main()
