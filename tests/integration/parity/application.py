"""The App of the suite, and the helpers with which its tasks log effects to a file."""

import asyncio
import inspect
import json
import os
import time
from contextlib import contextmanager
from pathlib import Path

from raftq import App, Hook, backoff, current

EXECUTIONS = ("async", "thread", "process")
EFFECTS = Path("effects")
_FAILURES = Path("failures")
_ASYNC_METHODS = {"wait_signal": "await_signal", "parent_results": "aparent_results"} | {
    name: f"a{name}" for name in ("step", "sleep", "spawn", "join", "first")
}
open_places = []
"""The places whose `working` context is open in this process."""


def effect(value):
    """Log a side effect and return it."""
    with EFFECTS.open("a") as file:
        file.write(json.dumps(value) + "\n")
    return value


def effects():
    return _lines(EFFECTS)


def reported_failures(job):
    """Return what the `failed` hook has received for a job."""
    return [fields for task_id, *fields in _lines(_FAILURES) if task_id == str(job.id)]


def _lines(path):
    complete = path.read_text().split("\n")[:-1] if path.exists() else []
    return [json.loads(line) for line in complete]


def crash_on_a_real_worker():
    assert "PYTEST_CURRENT_TEST" not in os.environ, "the test should have killed the worker"
    os._exit(1)


class Declined(Exception):
    pass


class Hooks(Hook):
    def enqueuing(self, outgoing):
        outgoing.headers["tenant"] = "acme"

    @contextmanager
    def working(self, place):
        open_places.append(place)
        yield
        open_places.pop()

    @contextmanager
    def running(self, context):
        if "reject" in context.headers:
            raise PermissionError("the hook rejects this call")
        if "trace" not in context.headers:
            yield
            return
        effect("enter")
        try:
            yield
        except BaseException as error:
            effect(f"exit with {type(error).__name__}")
            raise
        effect("exit")

    def failed(self, failure):
        reason = failure.reason.partition("\n")[0]
        fields = [failure.name, failure.attempt, reason, failure.is_crash, failure.is_last]
        with _FAILURES.open("a") as file:
            file.write(json.dumps([str(failure.task_id), *fields]) + "\n")


app = App(
    hooks=[Hooks()], remote_exceptions=[Declined], backoff=backoff("7ms", "fixed", jitter_percent=0)
)


class AnyRun:
    """Gives the sync and async methods of a run the same names, and makes both awaitable."""

    def __init__(self, run, is_async):
        self._run, self.is_async = run, is_async

    def options(self, **options):
        return AnyRun(self._run.options(**options), self.is_async)

    def __getattr__(self, name):
        if name not in _ASYNC_METHODS:
            return getattr(self._run, name)
        if self.is_async:
            return getattr(self._run, _ASYNC_METHODS[name])

        async def call(*args, **kwargs):
            return getattr(self._run, name)(*args, **kwargs)

        return call

    @property
    def hang(self):
        """A function that never returns, of the kind that this execution can interrupt."""
        return _ahang if self.is_async else _hang


def _hang(before=None):
    if before is not None:
        before()
    while True:
        time.sleep(0.005)


async def _ahang(before=None):
    if before is not None:
        before()
    await asyncio.Event().wait()


async def finish(result):
    """Await the result of `AnyRun.hang`, if it is a coroutine."""
    return await result if inspect.isawaitable(result) else result


def in_every_execution(declare=app.task, prefix="", **options):
    """Declare a task for each execution from `async def program(run, …)`, and return them by name.

    In a thread or a child process, the program's operations block and never yield to a loop.
    """

    def decorate(program):
        async def on_loop(*args):
            return await program(AnyRun(current(), is_async=True), *args)

        def blocking(*args):
            try:
                program(AnyRun(current(), is_async=False), *args).send(None)
            except StopIteration as end:
                return end.value
            raise AssertionError("the program needs an event loop")

        return {
            execution: declare(
                name=f"{prefix}{program.__name__}.{execution}", execution=execution, **options
            )(on_loop if execution == "async" else blocking)
            for execution in EXECUTIONS
        }

    return decorate
