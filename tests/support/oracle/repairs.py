"""Generated payrolls whose bank has an outage, and an operator who retries and repairs them.

Each person is paid in a branch. An idiom runs the branches, and a handler may undo a payment that
has failed. The bank's ledger decides whether the repair was right.
"""

import asyncio
import random
from dataclasses import dataclass
from functools import cache

from tests.support.feed_items import kept
from tests.support.oracle.execution import complete
from tests.support.oracle.faults import Fault, ManyFaults, NoFaults, Point
from tests.support.oracle.faulty_worker import FaultyWorker, new_codecs
from tests.support.oracle.interpreter import Violation

import raftq

_RUNS_MAX = 2_000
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


def run(payroll, plan):
    """Return "retried", "repaired" or "rejected", or raise Violation."""
    trial = _Trial(payroll, plan)
    try:
        return trial.run()
    except Violation as violation:
        violation.add_note(f"{payroll!r}\n{trial.history}\n{plan!r} injected {trial.faults}")
        raise


def run_at_some_points(payroll):
    run(payroll, ManyFaults(payroll.seed, spacing=3))
    return run(payroll, NoFaults())


@cache
def _app(has_codecs):
    app = raftq.App(codecs=new_codecs() if has_codecs else ())

    @app.durable(name="payroll", backoff=0.05, max_attempts=2, max_crashes=1_000)
    async def payroll() -> None:
        await _Trial.current.start_run().main()

    @app.task(name="refund")
    async def refund(person: int) -> None:
        _Trial.current.history.append(f"refund-{person}")

    return app


class _Execution:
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
            self._bank.settled.add(name)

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
                await self._run.aspawn(f"refund-{person}", self._run.app.tasks["refund"].s(person))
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
        except (Down, ValueError):
            await self._step("refund-all")
            raise


def _raise_first(errors):
    for error in filter(None, errors):
        raise error


class _Trial(FaultyWorker):
    """The bank and the operator. `history` lists the effects and the operator's actions."""

    current = None

    def __init__(self, payroll, plan):
        super().__init__(_app(payroll.has_codecs), payroll, plan, [])
        _Trial.current = self
        self._down = {f"pay-{person}" for person in payroll.failing} | {"rates"}
        self._keys, self.settled, self._violations = {}, set(), []

    def start_run(self):
        self._begin_run()
        return _Execution(self._program, self)

    async def call(self, name: str) -> None:
        await self.latency(name)
        if name not in self._down and self._program.seed % 3:
            await asyncio.sleep(0.01)  # Other steps then follow the failures.
        self._reach(Point("before", "effect", name))
        if name in self._down:
            raise Down(name)
        if self._fault is not Fault.CRASH:
            self._book(name, raftq.current().idempotency_key)
        self._reach(Point("after", "effect", name))
        if self._down and name.startswith("refund") and self._program.handler == "failing refund":
            raise Down("the reply was lost")

    def _book(self, name, key):
        undoing = {name.replace("pay", "refund"), "refund-all"} if "pay" in name else set()
        if name in self.settled:
            self._violations.append(Violation("settled step ran again", name))
        if self._keys.setdefault(name, key) != key:
            self._violations.append(Violation("effect not deduplicated", name))
        if name == "rates" or undoing & set(self.history):
            self._violations.append(Violation("handled failure withdrawn", name))
        self.history.append(name)

    async def _run_to_the_end(self):
        self._job = self._app.tasks["payroll"].enqueue()
        await self._run_out()
        self._down.clear()
        outcome = "retried"
        if self._program.seed % 2:
            await self._retry()
        for _ in range(4 * self._program.people):
            if self._job.status().state == "done":
                self._check_is_complete()
                return outcome
            outcome = await self._repair() or outcome
            if outcome == "rejected":
                break
        if self._program.idiom in REPAIRABLE_IDIOMS and self._program.handler in HARMLESS_HANDLERS:
            raise Violation("task not repaired", self._job.status().errors[-1])
        return "rejected"

    async def _retry(self):
        self.history.append("RETRY")
        complete(self._client.retry(self._job.id))
        await self._run_out()

    async def _repair(self):
        try:
            plan = complete(self._client.plan_repair(self._job.id))
        except raftq.Conflict:
            return await self._retry()  # That is the error's advice.
        self.history.append("REPAIR")
        self._last_label = str(len(self.history))  # Each repair gets faults of its own.
        before = self._snapshot()
        complete(self._client.repair(plan))
        status = await self._run_out()
        if status.state == "done" or "was not repaired" not in status.errors[-1]:
            return "repaired"
        if self._snapshot() != before:
            raise Violation("rejected repair had an effect", (before, self._snapshot()))
        return await self._retry() if "raftq task retry" in status.errors[-1] else "rejected"

    def _snapshot(self):
        records = self._job.steps()
        failures = [(x.position, x.error, x.is_replayed) for x in records.failures]
        feed_position = self._job.status().feed_position
        return list(self.history), len(records.steps), failures, records.divergence, feed_position

    async def _run_out(self):
        for _ in range(_RUNS_MAX):
            is_idle = await self._run_one() is None
            if self._violations:
                raise self._violations[0]
            if is_idle and (status := self._job.status()).state in ("done", "dead"):
                return status
            self._testing.advance(10 * is_idle)
        raise Violation("task is stuck", self._job.status())

    def _check_is_complete(self):
        people = range(self._program.people)
        expected = {f"{step}-{person}" for person in people for step in ("pay", "mail")}
        if missing := (expected | {"report"}) - set(self.history):
            raise Violation("missing effect", sorted(missing))
        if self._program.emits:
            items = kept(list(self._job.feed()))
            if sorted(item.value for item in items) != list(people):
                raise Violation("wrong feed", items)
