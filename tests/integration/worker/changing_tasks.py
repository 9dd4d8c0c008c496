"""Two releases of some durable tasks. The file `new` selects the second one."""

import asyncio
import time
from dataclasses import dataclass
from pathlib import Path

from durable_tasks import mark
from sqlalchemy import create_engine

from raftq import App, current
from raftq.codecs import Encrypt
from raftq.sqlalchemy import transactional

IS_NEW = Path("new").exists()
app = App(codecs=[Encrypt(["a key that only these tests use, and long enough"])])
engine = create_engine("sqlite:///ledger.sqlite3")


@dataclass
class Receipt:
    """The old release blocks while it encodes this value."""

    number: int

    def __getattribute__(self, name):
        time.sleep(0 if IS_NEW else 600)
        return super().__getattribute__(name)


def pay(label: str) -> Receipt:
    mark(f"{label}: {current().idempotency_key} {current().attempt}")
    while not (IS_NEW or "returned" in label):
        if "GIL" in label:
            sum(range(10**12))  # This C call handles no signals.
        time.sleep(600 if "blocked" in label else 0.01)
    return Receipt(1)


async def apay(label: str) -> None:
    mark(f"{label}: {current().idempotency_key} {current().attempt}")
    await asyncio.sleep(0 if IS_NEW else 600)


def payout(label: str) -> None:
    run = current()
    run.step("check", int)
    if IS_NEW and run.patched("bank"):
        run.step("pay-new", mark, f"{label}: new bank")
    elif "SQL" in label:
        run.step("pay", transactional(engine, lambda _: pay(label).number))
    else:
        run.options(max_attempts=1).step("pay", pay, label)


app.durable(name="thread", max_attempts=1)(payout)
app.durable(name="process", max_attempts=1, execution="process")(payout)
(app.durable if IS_NEW else app.task)(name="lenient", max_attempts=1)(payout)


@app.durable(name="async", max_attempts=1)
async def async_payout(label: str) -> None:
    run = current()
    if IS_NEW and run.patched("bank"):
        await run.astep("pay-new", mark, f"{label}: new bank")
    else:
        function = pay if "blocked" in label else apay
        await asyncio.gather(run.astep("check", int), run.astep("pay", function, label))


if IS_NEW:

    class CardDeclined(Exception): ...

    Declined = CardDeclined
else:

    class Declined(Exception): ...


def charge() -> None:
    raise Declined


@app.durable(execution="process", max_attempts=1)
def collect() -> None:
    try:
        current().step("charge", charge)
    except Declined:
        current().wait_signal("paid")
