"""The App that runs generated payrolls on real workers, and their bank, whose ledger is a file."""

import asyncio
import random
from pathlib import Path
from typing import NamedTuple

from tests.support.oracle.payrolls import Down, Payroll, PayrollRun

import raftq

_LATENCY_SECONDS_MAX = 0.15
"""Steps take long enough that most faults interrupt some of them."""

app = raftq.App()


class Entry(NamedTuple):
    token: int
    name: str
    key: str
    """The idempotency key of an effect. It is empty if the task has received the step's value."""


class Bank:
    def __init__(self, path, payroll=None):
        self._ledger, self._recovered = Path(path), Path(f"{path}.recovered")
        self._payroll = payroll

    def recover(self):
        self._recovered.touch()

    def entries(self):
        lines = self._ledger.read_text().splitlines() if self._ledger.exists() else []
        return [Entry(int(token), *rest) for token, *rest in (x.split("\t") for x in lines)]

    def book(self, name, key=""):
        with self._ledger.open("a") as ledger:
            ledger.write(f"{raftq.current().token}\t{name}\t{key}\n")

    settle = book

    def refund(self, person):
        return refund.s(str(self._ledger), person)

    async def call(self, name: str) -> None:
        is_down = not self._recovered.exists()
        if is_down and name in self._payroll.outages:
            raise Down(name)
        await asyncio.sleep(random.uniform(0, _LATENCY_SECONDS_MAX))
        self.book(name, raftq.current().idempotency_key)
        if is_down and name.startswith("refund") and self._payroll.handler == "failing refund":
            raise Down("the reply was lost")


@app.durable(backoff=0.05, max_attempts=2, max_crashes=1_000)
async def pay_everyone(path: str, payroll: Payroll) -> None:
    await PayrollRun(payroll, Bank(path, payroll)).main()


@app.task(max_crashes=1_000)
async def refund(path: str, person: int) -> None:
    Bank(path).book(f"refund-{person}", raftq.current().idempotency_key)
