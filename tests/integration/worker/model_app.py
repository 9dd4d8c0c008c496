"""An App whose tasks use the whole task model."""

import asyncio
import os
import signal
import time
from pathlib import Path

from raftq.worker import App, DoNotRetry, RetryLater, current

app = App(os.environ.get("RAFTQ_ADDRESSES"), backoff="100ms")


def mark(word: str) -> None:
    """Write a marker for the tests."""
    with Path("marks").open("a") as file:
        file.write(f"{word}\n")


@app.task(queue="m")
def number(value: int) -> int:
    return value


@app.task(queue="m")
async def add(result: int, more: int) -> int:
    """Add to the result of the step before."""
    return result + more


@app.task(queue="m")
def total(results: list[int]) -> int:
    """Sum the results of a group."""
    return sum(results)


@app.task(queue="m", execution="process")
def total_elsewhere(results: list[int]) -> int:
    """Sum the results of a group in a child process, and enqueue a follow-up."""
    current().progress({"members": len(results)})
    current().follow_up(note.s(f"summed {sum(results)}"))
    return sum(results)


@app.task(queue="m")
async def look_back() -> list[int]:
    """Return the results of the parents."""
    return [2 * each for each in await current().aparent_results()]


@app.task(queue="m")
def note(word: str) -> None:
    mark(word)


@app.task(queue="m")
async def hold(word: str) -> None:
    """Run until cancelled."""
    mark(f"{word} began")
    try:
        await asyncio.Event().wait()
    finally:
        mark(f"{word} cancelled" if current().is_cancelled else f"{word} ended")


@app.task(queue="m")
def hold_thread(word: str) -> None:
    """Run in a thread until cancelled."""
    mark(f"{word} began")
    try:
        while True:
            time.sleep(0.02)
    finally:
        mark(f"{word} cancelled" if current().is_cancelled else f"{word} ended")


@app.task(queue="m", execution="process")
def hold_process(word: str) -> None:
    """Run in a child process until cancelled."""
    mark(f"{word} began")
    time.sleep(600)


@app.task(queue="m", execution="process", crashes_max=2)
def die() -> None:
    """Kill the child process."""
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(queue="m")
def give_up() -> None:
    """Fail without a retry."""
    raise DoNotRetry("no such user")


@app.task(queue="m")
def later() -> int:
    """Succeed at the second attempt, half a second later."""
    if current().attempt == 1:
        raise RetryLater("busy", "500ms")
    return current().attempt


@app.task(queue="m")
def greet(name: str) -> str:
    """Report progress and enqueue a follow-up."""
    current().progress("half")
    while not Path("gate").exists():
        time.sleep(0.02)
    follower = current().follow_up(note.s(f"hello {name}"))
    return str(follower.id)


@app.task(queue="m", confirm_within="500ms", check_queue="m.check")
def pay(order: str) -> str:
    """Run if the order was committed."""
    return f"paid {order}"


@pay.check
def was_committed(order: str) -> bool:
    """Return whether the application has committed the order."""
    mark(f"checked {order}")
    return order.startswith("committed")


@app.schedule(every="1s", name="ticking", args=["tick"])
@app.task(queue="m", name="scheduled_note")
def scheduled(word: str) -> None:
    mark(word)


def report_and_end(ending: str) -> None:
    """Report progress twice, so that the second value falls into the pause between two requests."""
    current().progress("first")
    time.sleep(0.02)
    current().progress("last")
    if ending == "fail":
        raise DoNotRetry("broken")
    if ending == "wait":
        current().wait_signal("never")


@app.task(queue="m")
def report_in_thread(ending: str) -> None:
    report_and_end(ending)


@app.task(queue="m", execution="process")
def report_in_process(ending: str) -> None:
    report_and_end(ending)


@app.task(queue="m")
async def report_on_loop(ending: str) -> None:
    await asyncio.to_thread(report_and_end, "ack" if ending == "wait" else ending)
    if ending == "wait":
        await current().await_signal("never")


@app.batch(size=2, wait="10ms")
def report_in_batch(endings: list[str]) -> None:
    report_and_end(endings[0])
