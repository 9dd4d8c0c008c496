"""An operator retries and repairs dead payrolls in testing mode, and a ledger checks the result."""

import asyncio
from functools import cache

from tests.support.oracle.execution import complete
from tests.support.oracle.faults import Fault, ManyFaults, NoFaults, Point
from tests.support.oracle.faulty_worker import FaultyWorker, new_codecs
from tests.support.oracle.interpreter import Violation
from tests.support.oracle.payrolls import Down, PayrollRun, undoing

import raftq

_RUNS_MAX = 2_000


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


class _Trial(FaultyWorker):
    """The bank and the operator. `history` lists the effects and the operator's actions."""

    current = None

    def __init__(self, payroll, plan):
        super().__init__(_app(payroll.has_codecs), payroll, plan, [])
        _Trial.current = self
        self._down = payroll.outages
        self._keys, self._settled, self._violations = {}, set(), []

    def start_run(self):
        self._begin_run()
        return PayrollRun(self._program, self)

    def settle(self, name):
        self._settled.add(name)

    def refund(self, person):
        return self._app.tasks["refund"].s(person)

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
        if name in self._settled:
            self._violations.append(Violation("settled step ran again", name))
        if self._keys.setdefault(name, key) != key:
            self._violations.append(Violation("effect not deduplicated", name))
        if name == "rates" or undoing(name) & set(self.history):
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
                self._program.check_is_complete(self.history, self._job)
                return outcome
            if "cannot be repaired" in self._job.status().errors[-1] and "REPAIR" in self.history:
                break
            outcome = await self._repair() or outcome
            if outcome == "rejected":
                break
        else:
            raise Violation("the advice does not end", self._job.status().errors[-1])
        if self._program.is_repairable:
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
