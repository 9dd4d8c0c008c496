"""The tasks of `test_sagas.py`."""

import asyncio
import threading

from tests.integration.parity.application import app, effect, effects, in_every_execution
from tests.integration.parity.durable_tasks import CarrierDown, fail_first
from tests.integration.parity.tasks import add, cancel_own_task, flaky, log

from raftq import (
    DoNotRetry,
    RetryLater,
    Secret,
    StepTimeout,
    TimeLimitExceeded,
    WaitTimeout,
    current,
)


def with_both_decorators(program):
    return {
        "task": in_every_execution()(program),
        "durable": in_every_execution(app.durable, prefix="durable.")(program),
    }


@with_both_decorators
async def saga(run):
    await run.step("charge", effect, "charge")
    try:
        await run.step("ship", fail_first, "ship")
    except CarrierDown as error:
        await run.step("refund", effect, "refund")
        await run.wait_signal("survey")
        return f"refunded: {error}"
    return "shipped"


@with_both_decorators
async def compensate(run, reaction):
    await run.step("charge", effect, "charge")
    try:
        return await run.step("ship", fail_first, "ship")
    except CarrierDown:
        await run.step("refund", effect, "refund")
        if reaction == "later":
            raise RetryLater(delay=0) from None
        if reaction == "final":
            raise DoNotRetry("refunded") from None
        raise


@with_both_decorators
async def diverge(run, change):
    has_changed = "changed" in effects()
    if not (has_changed and change == "skipped"):
        await run.step("charge", effect, 200 if has_changed and change == "argument" else 100)
    number = 2 if has_changed and change == "children" else 1
    await run.spawn("start", add.s(number, number))
    await run.wait_signal("go")
    await run.step("ship", effect, "ship")
    await run.wait_signal("end")


@in_every_execution(app.durable)
async def retry_step(run, failures, options):
    patient = run.options(max_attempts=3, **{"backoff": "10ms", **options})
    return await patient.step("ship", fail_first, "ship", failures)


@in_every_execution(app.durable)
async def fail_on_step(run):
    await run.options(max_attempts=3, fail_on=CarrierDown).step("ship", fail_first, "ship")


@in_every_execution(app.durable)
async def time_out_step(run):
    impatient = run.options(max_attempts=2, backoff="10ms", timeout="10ms")
    try:
        await impatient.step("call", run.hang)
    except StepTimeout:
        await run.wait_signal("go")
        return "timed out"


@in_every_execution(app.durable)
async def race(run, child_delay, timeout):
    child = await run.spawn("start", log.options(delay=child_delay).s("quote"))
    try:
        winner = await run.first("race", "withdrawn", child, timeout=timeout)
    except WaitTimeout:
        winner = None
    await run.sleep("nap", "10ms")
    if winner is child:
        return child.result()
    child.cancel()
    return winner and [winner.name, winner.value]


@app.durable
async def wait_in_task_group() -> str:
    run = current()
    async with asyncio.TaskGroup() as group:
        group.create_task(run.astep("ask", effect, "ask"))
        answer = group.create_task(run.await_signal("approved", timeout="10ms"))
    return answer.result().value


@app.durable
async def wait_twice_at_once() -> list[int]:
    run = current()
    signals = await asyncio.gather(run.await_signal("paid"), run.await_signal("paid"))
    return [signal.value for signal in signals]


@in_every_execution(app.durable, timeout="1h", max_attempts=2)
async def catch_time_limit(run, reaction):
    def start():
        effect("slow")
        run.extend("10ms")

    try:
        await run.step("slow", run.hang, start)
    except TimeLimitExceeded:
        if reaction == "wait":
            await run.sleep("nap", "10ms")
        await run.step("fallback", effect, "fallback")
        if reaction == "raise":
            raise
        return "recovered"


@app.durable
async def give_up_on_step() -> str:
    run = current()

    async def hang() -> None:
        effect("slow")
        await asyncio.Event().wait()

    try:
        async with asyncio.timeout(0.05):
            await run.astep("slow", hang)
    except TimeoutError:
        await run.asleep("nap", "10ms")
    return "gave up"


@in_every_execution(app.durable)
async def inspect_failure(run, attribute):
    def decline():
        effect("call")
        error = CarrierDown("closed", 503)
        error.status, error.connection = 503, threading.Lock()
        raise error

    try:
        await run.step("call", decline)
    except CarrierDown as error:
        await run.sleep("nap", "10ms")
        return [error.args, getattr(error, attribute)]


@app.durable
def catch_leak(password: Secret[str]) -> str:
    try:
        current().step("use", {}.__getitem__, password)
    except KeyError as error:
        current().wait_signal("go")
        return str(error.args == (password,))


@in_every_execution(app.durable)
async def spawn_in_any_order(run):
    numbers = [3, 2, 1] if effects() else [1, 2, 3]
    effect("run")
    jobs = await run.spawn("start", app.group(add.s(n, n) for n in numbers))
    return sorted(zip(numbers, await run.join("collect", jobs), strict=True))


@in_every_execution(app.durable)
async def join_repaired_child(run):
    child = await run.spawn("start", flaky.s())
    run.progress(str(child.id))
    await run.wait_signal("repaired")
    return await run.join("collect", child)


@in_every_execution(app.durable)
async def join_own_order_key(run, key):
    await run.join("collect", await run.spawn("start", log.options(order_key=key).s("child")))


@in_every_execution(app.durable)
async def clean_up_after_cancel(run):
    await run.step("create", effect, "create")
    try:
        await run.step("use", run.hang, cancel_own_task)
    finally:
        try:
            await run.step("delete", effect, "delete")
        finally:
            effect("unwound")


@app.durable
async def payroll():
    run = current()
    payment = asyncio.create_task(run.astep("pay", fail_first, "pay"))
    await run.astep("slow", _after, payment)
    await run.astep("mail", effect, "mail")
    return await payment


async def _after(payment) -> None:
    await asyncio.wait([payment])
