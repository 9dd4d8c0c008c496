"""The tasks of `test_lifecycle.py`."""

import asyncio

from tests.integration.parity.application import app, effect, effects, in_every_execution
from tests.integration.parity.durable_tasks import fail_first
from tests.integration.parity.tasks import add, log

from raftq import CancelRequested, DoNotRetry, WaitTimeout, current

durable = in_every_execution(app.durable, prefix="lifecycle.")


def log_key():
    return effect(current().idempotency_key)


def request_own_cancellation():
    app.job(current().task_id).cancel(grace="1h")
    return effect("step finished")


def fail_until_repaired():
    if "repaired" not in effects():
        raise DoNotRetry("the warehouse is closed")
    return effect("release")


@durable
async def collect(run, wanted, received):
    if len(received) == wanted:
        return [received, run.headers["tenant"]]
    message = await run.wait_signal("message")
    await run.step("key", log_key)
    return run.again(wanted, [*received, message.value])


@durable
async def end_round(run, number):
    if number == 1:
        return "second round"
    run.follow_up(log.s("follow-up"))
    try:
        return run.again(1)
    finally:
        await run.step("tidy", effect, "finally")


@durable
async def misuse_again(run, how):
    if how == "in a step":
        return await run.step("step", lambda: run.again(how))
    if how == "too large":
        return run.again("x" * (1024 * 1024))
    run.again(how)
    return "dropped"


@app.durable
def count_down(left: int) -> str:
    return current().again("one") if left else "done"


@app.durable
def renew(user: str, token: str) -> object:
    if user == "ada":
        return current().again(token=f"renewed {token}", user="bob")
    raise DoNotRetry(f"{user} has the {token}")


@app.durable(timeout="1h")
def report_limit(is_second: bool) -> bool:
    run = current()
    return run.deadline is None if is_second else run.again(True)


@durable
async def order(run, wait):
    await run.step("reserve", effect, "reserve")
    try:
        try:
            if wait == "sleep":
                await run.sleep("wait", "1d")
            elif wait == "signal":
                await run.wait_signal("paid", step="wait")
            else:
                child = await run.spawn("start", add.options(delay="1d").s(1, 2))
                await (run.join("wait", child) if wait == "join" else run.first("wait", "x", child))
        except Exception:
            return "swallowed"
    except CancelRequested:
        await run.wait_signal("returned", step="handler")
        await run.step("release", effect, "release")
        raise
    return "shipped"


@durable
async def cancel_during_step(run):
    await run.step("work", request_own_cancellation)
    await run.options(max_attempts=2, backoff="10ms").step("ship", fail_first, "ship")
    try:
        await run.sleep("wait", 0)
    except CancelRequested:
        await run.sleep("undisturbed", 0)
        return "ended early"
    return "never cancelled"


@durable
async def cancel_across_rounds(run, number):
    if number == 0:
        await run.step("work", request_own_cancellation)
        return run.again(1)
    try:
        await run.sleep("wait", "1d")
    finally:
        await run.step("close", effect, f"close {number}")


@durable
async def fail_to_clean_up(run):
    try:
        await run.sleep("wait", "1d")
    except CancelRequested:
        await run.step("release", fail_until_repaired)
        raise


@app.durable
async def wait_in_a_group() -> None:
    run = current()
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(run.asleep("wait", "1d"))
            group.create_task(run.await_signal("paid"))
    except* CancelRequested:
        await run.astep("release", effect, "release")
        raise


@app.durable
async def wait_in_a_gather() -> None:
    run = current()
    try:
        await asyncio.gather(run.asleep("wait", "1d"), run.await_signal("paid"))
    except CancelRequested:
        await run.asleep("cool down", 0)
        await run.astep("release", effect, "release")
        raise


@durable
async def chat(run, idle):
    messages = []
    try:
        while True:
            messages.append((await run.wait_signal("message", timeout=idle, close=True)).value)
    except WaitTimeout:
        await run.sleep("archive", "1d")
    return messages


def send_numbers(receiver):
    is_repeated = "sent" in effects()
    for number in [3, 2, 2] if is_repeated else [1, 2, 2]:
        app.job(receiver).signal("number", number)
    add.options(id=receiver).draft(1, 2).signal("number", 0)
    if not is_repeated:
        raise OSError(effect("sent"))


@durable
async def send_in_a_repeated_step(run, receiver):
    await run.step("send", send_numbers, receiver)
