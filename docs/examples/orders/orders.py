"""An order is charged, reserved, approved by a person, and then shipped or refunded.

The outside services are simulated by lines in the directory that ORDERS_DIRECTORY names.
"""

import os
import time
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

from raftq import App, current

app = App()


@dataclass
class Receipt:
    """The answer of a service. Its number differs for every call, even a repeated one."""

    service: str
    number: str


def write(file: str, *words: object) -> None:
    with (Path(os.environ["ORDERS_DIRECTORY"]) / file).open("a") as lines:
        lines.write(" ".join(map(str, words)) + "\n")


def call(service: str, order: int) -> Receipt:
    """Call a service. A real one would recognize a repeated call by its idempotency key."""
    write("calls", order, service, current().idempotency_key)
    time.sleep(0.1)  # If the worker dies here, the call is repeated.
    return Receipt(service, uuid4().hex)


def seen(order: int, receipt: Receipt) -> None:
    """Note what a step returned in this run, so that the runs can be compared."""
    write("receipts", order, receipt.service, receipt.number)


@app.durable(queue="orders")
def fulfil(order: int) -> str:
    run = current()
    seen(order, run.step("charge", call, "charge", order))
    seen(order, run.step("reserve", call, "reserve", order))
    run.sleep("cool-off", "500ms")
    answer = run.wait_signal("approved", "rejected", timeout="7d")
    last = "ship" if answer.name == "approved" else "refund"
    seen(order, run.step(last, call, last, order))
    return f"{last} by {answer.value['by']}"
