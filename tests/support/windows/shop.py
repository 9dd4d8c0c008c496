"""The App of the tests for Windows, with one task of each kind."""

import time

from raftq.worker import App, current

app = App()


@app.task(unique_key="add-{a}-{b}")
def add(a: int, b: int) -> int:
    return a + b


@app.task
async def greet(name: str) -> str:
    await current().aemit("greeting", name)
    return f"→ {name}"


@app.task(execution="process")
def square(number: int) -> int:
    return number**2


@app.task(max_attempts=1)
def reject() -> None:
    raise ValueError("größe")


@app.batch(size=2, wait="10ms")
def measure(texts: list[str]) -> list[int]:
    return [len(text) for text in texts]


@app.durable
def checkout(order: int) -> str:
    run = current()
    run.emit("total", run.step("price", abs, order))
    run.sleep("pause", "10ms")
    return run.wait_signal("paid", type=str).value


def spin() -> None:
    while True:
        time.sleep(0.01)


@app.task(timeout="100ms", max_attempts=1)
def hang() -> None:
    spin()


@app.task(max_attempts=1)
def hang_in_step() -> None:
    current().options(timeout="100ms").step("spin", spin)


@app.schedule(cron="0 3 1 1 *", timezone="Europe/Berlin")
@app.task
def clean_up() -> None:
    pass
