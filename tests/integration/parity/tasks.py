"""The tasks of `test_tasks.py`."""

import asyncio
import threading
from dataclasses import dataclass
from decimal import Decimal

from tests.integration.parity.application import (
    Declined,
    app,
    crash_on_a_real_worker,
    effect,
    effects,
    finish,
    in_every_execution,
    open_places,
)

from raftq import DoNotRetry, FailedTask, RetryLater, Secret, TimeLimitExceeded, backoff, current

ERRORS = {
    "builtin": lambda: ValueError("bad value"),
    "registered": lambda: Declined("no funds"),
    "final": lambda: DoNotRetry("give up"),
    "later": lambda: RetryLater("not yet", delay="1h"),
    "exit": lambda: SystemExit(3),
    "cancelled": lambda: asyncio.CancelledError("from a library"),
    "group": lambda: ExceptionGroup("both", [ValueError("a"), KeyError("b")]),
    "final in group": lambda: ExceptionGroup("both", [ValueError("a"), DoNotRetry("b")]),
    "connection": lambda: ConnectionError("no route"),
    "refused": lambda: ConnectionRefusedError("closed"),
}


@dataclass
class Item:
    name: str
    price: Decimal


@app.task
def discount(item: Item) -> Item:
    return Item(item.name, item.price / 2)


@app.task
def add(x: int, y: int) -> int:
    return x + y


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task
def log(value):
    return effect(value)


@app.task(queue="serial")
def log_serially(value):
    return effect(value)


@app.task(queue="bounded")
def log_bounded(value):
    return effect(value)


@app.task(debounce="100ms", debounce_key="document", queue="serial")
def save(version: int) -> int:
    return effect(version)


@app.task
def alert(failed: FailedTask) -> None:
    effect([failed.state, failed.remote_type, failed.remote_message])


@app.task(max_attempts=1)
def flaky() -> str:
    effect("flaky")
    if effects().count("flaky") == 1:
        raise ConnectionError("the first call fails")
    return "repaired"


@app.task(max_attempts=2, backoff=backoff("30ms", "fixed", jitter_percent=0))
def fail_with_own_policy() -> None:
    raise ValueError("always")


@app.task(max_attempts=1)
def leak(user: str, password: Secret[str]) -> None:
    current().progress(f"trying {password}")
    raise PermissionError(f"{user} cannot log in with {password}")


@app.task(execution="process", max_attempts=1)
def crash_once() -> int:
    if current().attempt == 1:
        crash_on_a_real_worker()
    return current().attempt


@app.task(max_attempts=1)
async def cancel_own_coroutine() -> None:
    asyncio.current_task().cancel()
    await asyncio.sleep(0)


@app.task(confirm_within="20ms", check_queue="checks", max_attempts=2)
def ship(verdict: str) -> str:
    return effect("shipped")


@ship.check
def was_committed(verdict: str) -> bool:
    if verdict == "cancelled meanwhile":
        app.job(current().task_id).cancel()
    return verdict != "rolled back"


@app.task(on="order.*", queue="audit")
def audit(number: int) -> str:
    return f"{current().name} {number}"


@app.task(on="order.paid", queue="mail")
async def thank(number: int) -> str:
    return f"{current().name} {number}"


@app.batch(size=4, wait="10ms", queue="batches", max_attempts=2)
def measure(texts: list[str]) -> list[int | Exception]:
    effect(texts)
    current().progress(len(texts))
    if "poison" in texts:
        raise DoNotRetry("poisoned")
    if "short" in texts:
        return []
    return [len(text) or ValueError("empty") for text in texts]


@app.task(rate="1/h")
def rationed() -> None: ...


@app.schedule(cron="0 0 29 2 *")
@app.task
def on_leap_days() -> None: ...


@in_every_execution(max_attempts=3, timeout="1h")
async def describe(run):
    return [run.name, run.queue, run.attempt, run.max_attempts, run.headers, bool(run.deadline)]


@in_every_execution(max_attempts=2)
async def fail(run, error):
    raise ERRORS[error]()


@in_every_execution(max_attempts=2, retry_for=ConnectionError, fail_on=ConnectionRefusedError)
async def fail_by_rules(run, error):
    raise ERRORS[error]()


@in_every_execution(max_attempts=3)
async def succeed_last(run):
    effect([run.attempt, run.is_last_attempt])
    if not run.is_last_attempt:
        raise ConnectionError("no route")
    return "at last"


@in_every_execution()
async def return_unstorable(run, kind):
    return threading.Lock() if kind == "type" else bytes(2**21)


@in_every_execution(max_attempts=2, retry_for=ConnectionError)
async def follow_up(run, options, fails=False):
    job = run.follow_up(log.options(**options).s("follow-up"))
    if fails:
        raise ConnectionError("after the follow-up")
    return str(job.id)


@in_every_execution()
async def report_progress(run, fails):
    job = app.job(run.task_id)
    run.progress("first")
    while job.progress() != "first":
        pass
    for number in range(3):
        run.progress({"done": number})
    if fails:
        raise DoNotRetry


def cancel_own_task():
    run = current()
    app.job(run.task_id).cancel()
    run.progress("cancelled")  # A worker learns of the cancellation from the response.


@in_every_execution()
async def cancel_and_return(run):
    app.job(run.task_id).cancel()
    run.follow_up(log.s("follow-up"))
    return "too late"


@in_every_execution()
async def cancel_and_hang(run):
    try:
        await finish(run.hang(cancel_own_task))
    except BaseException as error:
        effect([isinstance(error, Exception), run.is_cancelled, run.is_lost])
        raise


@in_every_execution(timeout="1h", max_attempts=2)
async def exceed_limit(run, reaction):
    try:
        run.extend("10ms")  # A busy machine could otherwise reach the limit before this block.
        await finish(run.hang())
    except TimeLimitExceeded:
        if reaction == "return":
            return "partial"
        if reaction == "replace":
            raise DoNotRetry("too slow") from None
        raise


@in_every_execution(timeout="50ms", max_attempts=2, fail_on=TimeLimitExceeded)
async def exceed_limit_finally(run):
    await finish(run.hang())


@in_every_execution()
async def has_open_hook(run):
    return bool(open_places)
