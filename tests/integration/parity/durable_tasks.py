"""The tasks of `test_durable_steps.py`."""

from uuid import UUID

from tests.integration.parity.application import (
    app,
    crash_on_a_real_worker,
    effect,
    effects,
    in_every_execution,
)
from tests.integration.parity.tasks import add, fail, log

from raftq import KeyTaken, Secret, Suspended, TaskFailed, UnreadableResult, WaitTimeout, current
from raftq.protocol import limits


class CarrierDown(Exception):
    pass


def fail_first(name, failures=1):
    """Log a call, and fail unless that many calls with this name came before it."""
    effect(name)
    if effects().count(name) <= failures:
        raise CarrierDown(f"{name} is down")
    return name


@in_every_execution()
async def order(run):
    await run.step("charge", effect, "charge")
    await run.sleep("cool-off", "10ms")
    children = await run.spawn("start", app.group(add.s(n, n) for n in (1, 2)))
    sums = await run.join("collect", children)
    run.progress("waiting")
    answer = await run.wait_signal("approved", "rejected", timeout="1h")
    return [sums, answer.name, answer.value, run.attempt]


@in_every_execution(max_attempts=2)
async def fail_once_per_step(run):
    def call(name):
        effect([run.attempt, current().idempotency_key])
        return fail_first(name)

    return [await run.step(name, call, name) for name in "abc"]


@app.task(execution="process", max_attempts=1)
def crash_after_wait() -> str:
    run = current()
    first = run.step("first", effect, "first")
    run.wait_signal("go")
    if not app.job(run.task_id).status().crashes:
        crash_on_a_real_worker()
    return first


@in_every_execution()
async def read_signals(run):
    values = []
    for _ in range(3):
        try:
            values.append((await run.wait_signal("number", type=int)).value)
        except UnreadableResult:
            values.append("unreadable")
    return values


@in_every_execution()
async def time_out(run, catches):
    try:
        return (await run.wait_signal("approved", timeout="10ms")).value
    except WaitTimeout:
        if not catches:
            raise
    await run.sleep("nap", "10ms")
    return "timed out"


@in_every_execution()
async def join_failed_child(run):
    jobs = await run.spawn("start", app.group(add.s(1, 2), fail["thread"].s("final")))
    try:
        await run.join("collect", jobs)
    except TaskFailed as error:
        return [jobs[0].result(), error.state, error.remote_message]


@in_every_execution()
async def join_late_child(run):
    job = await run.spawn("start", log.options(delay="1h").s("late"))
    try:
        await run.join("collect", job, timeout="10ms")
    except WaitTimeout:
        return [job.status().state, job.cancel()]


@in_every_execution()
async def spawn_taken_key(run, key):
    try:
        await run.spawn("start", log.options(unique_key=key).s("child"))
    except KeyTaken:
        return "taken"


@in_every_execution()
async def follow_up_in_step(run):
    await run.step("notify", lambda: str(run.follow_up(log.s("from the step")).id))
    run.follow_up(log.s("from the task"))
    await run.wait_signal("go")


@in_every_execution()
async def swallow_suspension(run):
    try:
        await run.sleep("nap", "10ms")
    except Suspended:
        return "too early"
    return "rested"


@in_every_execution()
async def raise_suspended(run):
    raise Suspended


@in_every_execution()
async def misuse(run, mistake):
    await run.step("first", effect, "first")
    match mistake:
        case "repeated name":
            await run.step("first", effect, "again")
        case "invalid name":
            await run.step("", effect, "unnamed")
        case "wait in a step":
            await run.step("outer", current().sleep, "inner", 1)
        case "key outside a step":
            return run.idempotency_key
        case "unstorable value":
            await run.step("object", object)
        case "large value":
            await run.step("large", bytes, limits.STEP_BYTES_MAX + 1)
        case "large total":
            for name in "ab":
                await run.step(name, bytes, limits.STEP_BYTES_MAX // 2)
        case "no space for a wait":
            await run.step("large", bytes, limits.STEP_BYTES_MAX - 24)
            await run.sleep("a name that does not fit", 1)


@in_every_execution()
async def join_unknown_task(run):
    await run.join("collect", app.job(UUID(int=1)))


@app.task(max_attempts=1)
def leak_in_step(password: Secret[str]) -> None:
    run = current()
    run.step(f"log in with {password}", str, password)
    run.step("use", {}.__getitem__, password)
