"""The client programs of an installation with several Raft groups, and what they record."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec import structs

from raftq.app.errors import RunFailed
from raftq.client.transport.task_ids import moved_to
from raftq.protocol.errors import (
    Conflict,
    InvalidRequest,
    OutcomeUnknown,
    RaftqError,
    UnavailableError,
)
from raftq.protocol.options import NewTask
from raftq.protocol.placement import HOME, spread_group
from raftq.selftest.simulation.environment.event_loop import World
from raftq.selftest.workload import ClientContext
from raftq.worker import Run

QUEUE: Final = "thumbnails"
_ATTEMPTS_MAX: Final = 100
_LEASE_SECONDS: Final = 3.0
_WORK_SECONDS: Final = 0.01


class Acknowledged(NamedTuple):
    at: float
    producer: str
    task: NewTask


class Started(NamedTuple):
    at: float
    worker: str
    task_id: bytes
    token: int


@dataclass(slots=True)
class GroupClients:
    """The programs of one run. `expect` records a violation unless its condition holds."""

    world: World
    expect: Callable[[bool, str, str], None]
    acknowledged: list[Acknowledged] = field(default_factory=list[Acknowledged])
    started: list[Started] = field(default_factory=list[Started])
    home_only: set[bytes] = field(default_factory=set[bytes])
    """The ids of the tasks that have an option that needs the home group."""

    async def produce(self, mean_pause: float, batch: int, context: ClientContext) -> None:
        """Enqueue spread tasks, each with a payload of its own."""
        random, client, number = context.random, context.client, 0
        while not context.is_stopping():
            await asyncio.sleep(random.uniform(0.0, 2 * mean_pause))
            number += 1
            tasks = [
                client.new_task(
                    f"{context.name}/{number}/{at}".encode(),
                    delay=random.choice((0, 0, 0, 0, 0.3)),
                    attempts_max=_ATTEMPTS_MAX,
                )
                for at in range(batch * random.choice((1, 1, 1, 3)))
            ]
            with suppress(UnavailableError, OutcomeUnknown):
                made = await client.enqueue_spread(QUEUE, tasks)
                self.acknowledged += [
                    Acknowledged(self.world.now, context.name, structs.replace(task, id=reply.id))
                    for task, reply in zip(tasks, made, strict=True)
                ]

    async def work(self, slots: int, context: ClientContext) -> None:
        """Run the production worker. One with several slots also prefetches."""
        running = 0

        async def handle(run: Run) -> bytes:
            nonlocal running
            running += 1
            try:
                text = f"{context.name} runs {running} handlers with {slots} slots"
                self.expect(running <= slots, "over-slots", text)
                self.started.append(Started(self.world.now, context.name, run.task_id, run.token))
                await context.pause(_WORK_SECONDS)
            finally:
                running -= 1
            if context.random.random() < 0.05:
                raise RunFailed("it did not work", None, False)
            return b"done"

        prefetch = 0 if slots == 1 else None
        await context.run_worker(
            QUEUE,
            handle,
            concurrency=slots,
            prefetch=prefetch,
            lease=_LEASE_SECONDS,
            spread=[QUEUE],
        )

    async def misdirect(self, context: ClientContext) -> None:
        """Send ids, keys and tokens to any group, as a released or careless client might."""
        acts = (self._repeat_enqueue, self._use_key, self._set_value, self._send_token, self._read)
        while not context.is_stopping():
            await context.pause(0.05)
            with suppress(UnavailableError, OutcomeUnknown, Conflict, InvalidRequest):
                if not (context.client._directory.live[1:] and self.acknowledged and self.started):
                    await context.client.groups()
                    continue
                group = context.random.choice(context.client._directory.live)
                await context.random.choice(acts)(context, group.number)

    async def _repeat_enqueue(self, context: ClientContext, number: int) -> None:
        client = context.random.choice((context.client, context.client.group(number)))
        await client.enqueue_many(QUEUE, [self.acknowledged[-1].task])

    async def _use_key(self, context: ClientContext, number: int) -> None:
        client = context.random.choice((context.client, context.client.group(number)))
        key = f"{context.name}/{len(self.home_only)}"
        task = client.new_task(key.encode(), unique_key=key, attempts_max=_ATTEMPTS_MAX)
        task = structs.replace(task, id=moved_to(task.id, number))
        self.home_only.add(task.id)
        await client.enqueue_many(QUEUE, [task])

    async def _set_value(self, context: ClientContext, number: int) -> None:
        await context.client.group(number).set_value("key", b"value", ttl=None)

    async def _send_token(self, context: ClientContext, number: int) -> None:
        latest = self.started[-1]
        granted_by = HOME if latest.task_id in self.home_only else spread_group(latest.task_id)
        if number != granted_by:
            with suppress(RaftqError):
                await context.client.group(number).ack(latest.token, b"misdirected")
                text = f"group {number} accepted token {latest.token} of group {granted_by}"
                self.expect(False, "foreign-token", text)

    async def _read(self, context: ClientContext, _number: int) -> None:
        with suppress(RaftqError):  # The history of the task's group checks the response.
            await context.client.task(self.acknowledged[-1].task.id)


async def until_done(call: Callable[[], Awaitable[object]]) -> None:
    """Repeat an operator's command until it succeeds."""
    while True:
        with suppress(UnavailableError, OutcomeUnknown, Conflict):
            await call()
            return
        await asyncio.sleep(0.05)
