"""The steps per second of 100 concurrent tasks in one worker. Running this measures one round."""

import sys
import time
from pathlib import Path

from tests.peers.measuring import Setup, Tally
from tests.peers.processes import process
from tests.peers.slices import report, slices

from raftq import App, Client, current

SETUP = Setup.from_environment()
TASKS, STEPS, TEXT = 100, SETUP.scaled(2_500) // 100, "x" * 256
app = App(SETUP.address, timeout=60)


def same(text: str) -> str:
    return text


async def asame(text: str) -> str:
    return text


@app.task(name="in_thread")
def in_thread(text: str) -> None:
    run = current()
    for number in range(STEPS):
        run.step(f"step-{number}", same, text)


@app.task(name="on_loop")
async def on_loop(text: str) -> None:
    run = current()
    for number in range(STEPS):
        await run.astep(f"step-{number}", asame, text)


def seconds_to_run(client: Client, task) -> float:
    began_at = time.monotonic()
    jobs = app.enqueue_many([task.draft(TEXT) for _ in range(TASKS)])
    jobs[-1].result("60s")  # Polling from the start would disturb the measurement.
    while (counts := client.queue(task.queue).counts)["ready"] or counts["leased"]:
        time.sleep(0.005)
    assert not (counts["scheduled"] or counts["dead"]), counts
    return time.monotonic() - began_at


def measure() -> dict[str, float]:
    tally, tasks = Tally(), {"async": on_loop, "in threads": in_thread}
    worker = ["raftq", "worker", "tests.peers.durable_steps:app", "--concurrency", TASKS]
    with (
        process(Path(SETUP.directory), sys.executable, "-m", *worker),
        Client(SETUP.address) as client,
    ):
        for task in tasks.values():
            seconds_to_run(client, task)
        for row, task in tasks.items():
            for _ in slices(SETUP.long_slices):
                tally.add(f"{row} /s", TASKS * STEPS, seconds_to_run(client, task))
    return tally.rows()


if __name__ == "__main__":
    report(measure())
