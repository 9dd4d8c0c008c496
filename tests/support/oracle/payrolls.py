"""Generated payrolls whose bank has an outage.

Each person is paid in a branch. An idiom runs the branches, and a handler may undo a payment that
has failed.
"""

import asyncio
import random
from dataclasses import dataclass

from tests.support.feed_items import kept
from tests.support.oracle.interpreter import Violation

import raftq

REPAIRABLE_IDIOMS = ("gather", "TaskGroup", "in_turn", "collect", "count", "wait", "as_completed")
IDIOMS = (*REPAIRABLE_IDIOMS, "semaphore", "pool", "loop", "with_cleanup", "undo_all")
HARMLESS_HANDLERS = ("none", "raise other", "raise other from")
UNDOING_HANDLERS = ("refund", "failing refund", "late refund", "nested refund", "spawned refund")


class Down(Exception):
    pass


@dataclass(frozen=True)
class Payroll:
    idiom: str
    handler: str = "none"
    people: int = 4
    failing: tuple[int, ...] = (1,)
    """The people whose payments fail until the operator acts."""
    step_attempts: int | None = None
    has_fallback: bool = False
    """Whether the task first handles another failure, which a repair must keep."""
    emits: bool = False
    has_codecs: bool = False
    seed: int = 0
    is_async = True

    @classmethod
    def generate(cls, seed):
        generator = random.Random(seed)
        people = generator.randint(2, 6)
        return cls(
            generator.choice(IDIOMS),
            generator.choice(generator.choice([HARMLESS_HANDLERS, UNDOING_HANDLERS])),
            people,
            tuple(generator.sample(range(people), generator.randint(1, min(people, 3)))),
            generator.choice([None, None, 2]),
            *(generator.random() < 0.3 for _ in range(3)),
            seed,
        )

    @property
    def outages(self):
        return {f"pay-{person}" for person in self.failing} | {"rates"}

    @property
    def is_repairable(self):
        return self.idiom in REPAIRABLE_IDIOMS and self.handler in HARMLESS_HANDLERS

    def check_is_complete(self, effects, job):
        people = range(self.people)
        expected = {f"{step}-{person}" for person in people for step in ("pay", "mail")}
        if missing := (expected | {"report"}) - set(effects):
            raise Violation("missing effect", sorted(missing))
        if self.emits:
            items = kept(list(job.feed()))
            if sorted(item.value for item in items) != list(people):
                raise Violation("wrong feed", items)


def undoing(name):
    """Return the effects after which this one must not happen."""
    return {name.replace("pay", "refund"), "refund-all"} if "pay" in name else set()


class PayrollRun:
    """One run of the task's function."""

    def __init__(self, payroll, bank):
        self._payroll, self._bank, self._run = payroll, bank, raftq.current()
        self._people = range(payroll.people)

    async def main(self):
        if self._payroll.has_fallback:
            try:
                await self._step("rates")
            except Down:
                await self._step("cached-rates")
        await getattr(self, f"_{self._payroll.idiom.lower()}")()
        await self._step("report")

    async def _step(self, name, **options):
        await self._run.options(**options).astep(name, self._bank.call, name)
        if raftq.current()._running_step is None:
            self._bank.settle(name)

    async def _branch(self, person):
        if self._payroll.handler == "nested refund":
            await self._run.astep(f"outer-{person}", self._pay, person, None)
        else:
            await self._pay(person, self._payroll.step_attempts)
        if self._payroll.emits:
            await self._run.aemit("paid", person)
        await self._step(f"mail-{person}")

    async def _pay(self, person: int, attempts: int | None) -> None:
        handler = self._payroll.handler
        try:
            await self._step(f"pay-{person}", max_attempts=attempts)
        except Down as error:
            if handler == "raise other":
                raise ValueError(person)  # noqa: B904 - programs are written like this too
            if handler == "raise other from":
                raise ValueError(person) from error
            if handler == "late refund":
                await asyncio.sleep(0.02)
            if handler == "spawned refund":
                await self._run.aspawn(f"refund-{person}", self._bank.refund(person))
            elif handler in UNDOING_HANDLERS:
                await self._step(f"refund-{person}")
            raise

    def _start(self):
        return [asyncio.create_task(self._branch(person)) for person in self._people]

    async def _gather(self):
        await asyncio.gather(*self._start())

    async def _taskgroup(self):
        async with asyncio.TaskGroup() as group:
            for person in self._people:
                group.create_task(self._branch(person))

    async def _in_turn(self):
        for branch in self._start():
            await branch

    async def _collect(self):
        _raise_first(await asyncio.gather(*self._start(), return_exceptions=True))

    async def _count(self):
        if any(await asyncio.gather(*self._start(), return_exceptions=True)):
            raise ValueError("some payments have failed")

    async def _wait(self):
        await asyncio.wait(branches := self._start())
        _raise_first([branch.exception() for branch in branches])

    async def _as_completed(self):
        for branch in asyncio.as_completed(self._start()):
            await branch

    async def _semaphore(self):
        slots = asyncio.Semaphore(3)

        async def limited(person):
            async with slots:
                await self._branch(person)

        _raise_first(await asyncio.gather(*map(limited, self._people), return_exceptions=True))

    async def _pool(self, size=2):
        people, errors = iter(self._people), []

        async def work():
            for person in people:
                try:
                    await self._branch(person)
                except (Down, ValueError) as error:
                    errors.append(error)

        await asyncio.gather(*(work() for _ in range(size)))
        _raise_first(errors)

    async def _loop(self):
        await self._pool(size=1)

    async def _with_cleanup(self):
        try:
            await self._collect()
        finally:
            await self._step("cleanup")

    async def _undo_all(self):
        try:
            await self._collect()
        except Down, ValueError:
            await self._step("refund-all")
            raise


def _raise_first(errors):
    for error in filter(None, errors):
        raise error
