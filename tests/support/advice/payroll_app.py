"""A payroll for a real worker. Its bank is the directory $BANK, and rejects person 1 once."""

import asyncio
import os
from pathlib import Path

from raftq import App, current

app = App()
BANK = Path(os.environ["BANK"])


async def pay(month: str, person: int) -> None:
    if person == 1 and not (BANK / month).exists():
        (BANK / month).touch()
        raise ConnectionError("503 from the bank")
    for _ in range(100):  # The failure comes first.
        await asyncio.sleep(0)
    with (BANK / "paid").open("a") as paid:
        print(f"{month}-{person}", file=paid)


async def mail() -> None: ...


async def pay_and_mail(month: str, person: int) -> None:
    await current().astep(f"pay-{person}", pay, month, person)
    await current().astep(f"mail-{person}", mail)


@app.durable(name="payroll", queue="wages", max_attempts=1)
async def payroll(month: str, note: str) -> None:
    branches = [pay_and_mail(month, person) for person in range(3)]
    for error in filter(None, await asyncio.gather(*branches, return_exceptions=True)):
        raise error
