"""An App with spread queues, for tests that start `raftq worker`."""

import asyncio

from raftq import App, FailedTask, current

app = App(spread=["thumbs", "later", "rows"], backoff=None)


@app.task(queue="thumbs")
async def double(number: int) -> int:
    return 2 * number


@app.task(queue="later")
async def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task(queue="thumbs", max_attempts=1)
async def fail(text: str) -> None:
    raise ValueError(text)


@app.task(queue="later")
async def report(failure: FailedTask) -> str:
    return "reported"


@app.task(queue="thumbs")
async def hand_over(number: int) -> str:
    return str(current().follow_up(total.draft([number, 1])).id)


@app.task(queue="thumbs")
def plan_ahead() -> list[str]:
    distant = double.options(delay="30d")
    jobs = [distant.draft(1).enqueue(), *app.enqueue_many([distant.draft(2)])]
    return [str(job.id) for job in jobs]


@app.task(queue="thumbs")
def order(number: int) -> int:
    run = current()
    children = run.spawn("children", app.group(double.s(each) for each in range(number)))
    doubled = run.join("results", children)
    return run.step("sum", sum, doubled) + run.wait_signal("approved", type=int).value


@app.batch(queue="rows", size=5, wait="100ms")
async def store(rows: list[int]) -> list[int]:
    return [row + 1 for row in rows]


@app.task(queue="plain")
async def fan_out(count: int) -> list[str]:
    jobs = await app.aenqueue_many([double.draft(each) for each in range(count)])
    return [str(job.id) for job in jobs]


@app.durable(queue="thumbs")
async def auction() -> list[int]:
    run = current()
    deadline = asyncio.create_task(run.asleep("deadline", "1h"))
    await run.await_signal("open")
    bids = [(await run.await_signal("bid", type=int)).value for _ in range(3)]
    deadline.cancel()
    await asyncio.wait([deadline])
    return bids
