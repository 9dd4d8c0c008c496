"""A small application that runs unchanged on every version, as a worker and as a producer."""

import dataclasses
import json
import sys
from collections import Counter
from datetime import date
from decimal import Decimal
from typing import Any
from uuid import UUID

from raftq.worker import App, current

app = App()


@dataclasses.dataclass
class Line:
    price: Decimal
    details: dict[str, Any]


@app.task(name="invoice", attempts_max=1)
def invoice(line: Line):
    current().progress((1, 2))
    return {"id": UUID(int=5), "price": line.price, "size": (640, 480)}


@app.task(name="double", attempts_max=1)
def double(invoice: dict) -> Decimal:
    return 2 * Decimal(invoice["price"])


@app.task(name="first_line", attempts_max=1)
def first_line():
    return Line(Decimal("1.50"), {})


@app.task(name="price_of", attempts_max=1)
async def price_of(line: Line) -> Decimal:
    return line.price


@app.task(name="count", attempts_max=1)
def count() -> dict:
    return Counter([date(2027, 1, 1)])


def produce(pairs):
    """Run each task on the first queue of each pair, and each next step on the second."""
    line, jobs = Line(Decimal("1.50"), {"a": 1}), {}
    for first, second in pairs:
        jobs[f"{first} {second}"] = {
            "invoice": invoice.options(queue=first).enqueue(line),
            "count": count.options(queue=first).enqueue(),
            "double": app.chain(
                invoice.options(queue=first).s(line), double.options(queue=second).s()
            ).enqueue(),
            "price": app.chain(
                first_line.options(queue=first).s(), price_of.options(queue=second).s()
            ).enqueue(),
        }
    return {
        pair: {name: _outcome(job) for name, job in by_name.items()}
        for pair, by_name in jobs.items()
    }


def _outcome(job):
    try:
        return repr(job.result(60))
    except Exception as error:
        return type(error).__name__


if __name__ == "__main__":
    json.dump(produce(json.load(sys.stdin)), sys.stdout)
