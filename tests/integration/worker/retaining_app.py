"""Tasks that end in every possible way, in a worker whose garbage collector is disabled.

The task `survivors-EXECUTION` reports what they have left in its process.
"""

import asyncio
import contextlib
import gc
import time
import weakref
from dataclasses import dataclass
from pathlib import Path

from raftq import App, Hook, RetryLater, current
from raftq.app.execution.run import Run

gc.disable()
gc.set_debug(gc.DEBUG_SAVEALL)  # An explicit collection lists the garbage, and frees nothing.
alive = weakref.WeakSet()


class Surrounding(Hook):
    @contextlib.contextmanager
    def running(self, context):
        yield


app = App(hooks=[Surrounding()])


@dataclass(eq=False)
class Tracked:
    label: str

    def __post_init__(self):
        alive.add(self)


def survivors() -> list[str]:
    """Return what is new since the last `reset`. A `Run` holds the encoded arguments."""
    gc.collect()
    garbage = [type(value).__name__ for value in gc.garbage if isinstance(value, Run | Tracked)]
    return [tracked.label for tracked in alive] + garbage


def reset() -> None:
    alive.clear()
    gc.garbage.clear()
    gc.freeze()


for kind in ("thread", "process"):
    for function in (survivors, reset):
        app.task(name=f"{function.__name__}-{kind}", execution=kind)(function)


def fail(argument) -> None:
    _local = Tracked("local of a callee")
    try:
        raise KeyError(argument.label)
    except KeyError as error:
        raise ValueError("failed") from error


async def afail(argument) -> None:
    fail(argument)


def hang(argument) -> None:
    Path(str(current().task_id)).touch()
    while True:
        time.sleep(0.01)


async def ahang(argument) -> None:
    Path(str(current().task_id)).touch()
    await asyncio.Event().wait()


def label_of(argument) -> str:
    return argument.label


def blocking(ending: str, argument: Tracked) -> None:
    run, _local = current(), Tracked("local")
    match ending:
        case "failure":
            fail(argument)
        case "retry" if run.attempt == 1:
            raise RetryLater("later", delay="1ms")
        case "timeout" | "cancellation":
            hang(argument)
        case "caught error of the client":
            with contextlib.suppress(Exception):
                app.job("00000000-0000-4000-8000-000000000000").result()
        case "feed":
            run.emit("item")
            run.progress("half")
        case "step":
            run.step("step", label_of, argument)
        case "suspension":
            run.sleep("sleep", "10ms")
        case "failed step":
            run.step("step", fail, argument)
        case "caught step":
            with contextlib.suppress(ValueError):
                run.step("step", fail, argument)
            run.sleep("sleep", "10ms")
        case "retried step":
            run.options(max_attempts=2, backoff="1ms").step("step", fail, argument)
        case "inner step":
            run.step("outer", blocking, "inside a step", argument)
        case "inside a step":
            with contextlib.suppress(ValueError):
                run.step("inner", fail, argument)
        case "step timeout":
            run.options(timeout="20ms").step("step", hang, argument)
        case "invalid step":
            run.step("", fail, argument)
        case "wait timeout":
            run.wait_signal("signal", timeout="10ms")
        case "failed child":
            run.join("join", [run.spawn("spawn", failing_child.s())])


async def on_loop(ending: str, argument: Tracked) -> None:
    run, _local = current(), Tracked("local")
    match ending:
        case "failure" | "retry":
            blocking(ending, argument)
        case "timeout" | "cancellation":
            await ahang(argument)
        case "caught error of the client":
            with contextlib.suppress(Exception):
                await app.job("00000000-0000-4000-8000-000000000000").aresult()
        case "feed":
            await run.aemit("item")
        case "step":
            await asyncio.gather(*(run.astep(name, label_of, argument) for name in "ab"))
        case "suspension":
            await asyncio.gather(run.asleep("a", "10ms"), run.asleep("b", "20ms"))
        case "failed step":
            await asyncio.gather(run.astep("a", afail, argument), run.astep("b", fail, argument))
        case "caught step":
            with contextlib.suppress(ValueError):
                await run.astep("step", fail, argument)
            await run.asleep("sleep", "10ms")
        case "retried step":
            await run.options(max_attempts=2, backoff="1ms").astep("step", afail, argument)
        case "inner step":
            await run.astep("outer", blocking, "inside a step", argument)
        case "step timeout":
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(0.02):
                    await run.astep("cancelled", ahang, argument)
            await run.options(timeout="20ms").astep("step", ahang, argument)
        case "invalid step":
            await run.astep("", fail, argument)
        case "wait timeout":
            await run.await_signal("signal", timeout="10ms")
        case "failed child":
            await run.ajoin("join", [await run.aspawn("spawn", failing_child.s())])


@app.task(max_attempts=1)
def failing_child() -> None:
    raise ValueError("failed")


@dataclass
class Item:
    ending: str
    argument: Tracked


def error_of(item):
    try:
        fail(item.argument)
    except ValueError as error:
        return error


def batch(items: list[Item]) -> list[Exception] | None:
    if items[0].ending == "failed item":
        return [error_of(item) for item in items]
    return blocking(items[0].ending, items[0].argument)


async def abatch(items: list[Item]) -> list[Exception] | None:
    if items[0].ending == "failed item":
        return batch(items)
    return await on_loop(items[0].ending, items[0].argument)


for kind in ("thread", "process", "async"):
    single, many = (on_loop, abatch) if kind == "async" else (blocking, batch)
    app.task(name=f"task-{kind}", execution=kind)(single)
    app.durable(name=f"durable-{kind}", execution=kind)(single)
    app.batch(name=f"batch-{kind}", queue=kind, execution=kind, size=2, wait="1ms")(many)
