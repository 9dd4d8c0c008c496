"""An App with tasks of every kind of behaviour, for the tests of workers."""

import asyncio
import functools
import logging
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftq.app.durable.drivers import step_calls
from raftq.client.thread_bridge import wait_for_lock
from raftq.worker import App, TimeLimitExceeded, current

app = App()


@app.task
async def echo(value: int) -> int:
    return value


@app.task
def echo_in_thread(value: int) -> int:
    return value


@app.task(execution="process")
def echo_in_process(value: int) -> int:
    return value


def _fail(text: str) -> None:
    raise ValueError(text)


@app.task
async def fail(text: str) -> None:
    _fail(text)


@app.task
def fail_in_thread(text: str) -> None:
    _fail(text)


@app.task(execution="process")
def fail_in_process(text: str) -> None:
    _fail(text)


@app.task
async def unstorable(size: int) -> object:
    """Return something that cannot be stored: a lock, or `size` bytes."""
    return bytes(size) or threading.Lock()


@app.task
def unstorable_in_thread(size: int) -> object:
    return bytes(size) or threading.Lock()


@app.task(execution="process")
def unstorable_in_process(size: int) -> object:
    return bytes(size) or threading.Lock()


@app.task(fail_on=KeyError)
async def refuse() -> None:
    raise KeyError("unknown")


@app.task(fail_on=KeyError)
def refuse_in_thread() -> None:
    raise KeyError("unknown")


@app.task(fail_on=KeyError, execution="process")
def refuse_in_process() -> None:
    raise KeyError("unknown")


# ---------------------------------------------------------------- code that takes too long


@app.task
async def wait(mark: str = "") -> None:
    """Wait forever, and create a marker when cancelled."""
    try:
        await asyncio.Event().wait()
    finally:
        _mark(mark, "ended")


@app.task
async def swallow() -> None:
    """Ignore cancellation until the loop ends."""
    for _ in range(2):
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
    await asyncio.Event().wait()


async def _stop_at_limit(answer: str) -> str:
    try:
        while True:
            with suppress(Exception):
                await asyncio.gather(asyncio.sleep(60), asyncio.sleep(60))
    except TimeLimitExceeded:
        async with asyncio.timeout(5):
            await asyncio.sleep(0)
        if answer:
            return answer
        raise ValueError("too much for one run") from None


def _stop_thread_at_limit(answer: str) -> str:
    try:
        while True:
            with suppress(Exception):
                time.sleep(0.01)
    except TimeLimitExceeded:
        if answer:
            return answer
        raise ValueError("too much for one run") from None


@app.task
async def wait_in_group() -> None:
    """Wait for ever, with others."""
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.sleep(60))
        await asyncio.sleep(60)


@app.task
async def part(answer: str) -> str:
    """Work until the time limit, then return or fail."""
    return await _stop_at_limit(answer)


@app.task
def part_in_thread(answer: str) -> str:
    """Work until the time limit, then return or fail."""
    return _stop_thread_at_limit(answer)


@app.task(execution="process")
def part_in_process(answer: str) -> str:
    """Work until the time limit, then return or fail."""
    return _stop_thread_at_limit(answer)


@app.task
def clean_up_in_thread() -> None:
    """Never finish cleaning up after the time limit."""
    try:
        while True:
            time.sleep(0.01)
    except TimeLimitExceeded:
        while True:
            time.sleep(0.01)


@app.task
async def block() -> None:
    """Block the loop with Python code."""
    while True:
        pass


@app.task
async def block_in_c(seconds: float) -> None:
    """Block the loop with an uninterruptible C call."""
    time.sleep(seconds)


@app.task
def spin_in_thread(mark: str = "") -> None:
    """Compute forever, and create a marker when interrupted."""
    try:
        while True:
            try:
                sum(range(100))
            except Exception:
                continue
    finally:
        _mark(mark, "ended")


@app.task
def sleep_in_thread(seconds: float, mark: str = "") -> None:
    """Block in an uninterruptible C call."""
    _mark(mark, "began")
    time.sleep(seconds)


@app.task(execution="process")
def spin_in_process(mark: str = "") -> None:
    """Compute forever, and create a marker when interrupted."""
    _mark(mark, "began")
    try:
        while True:
            pass
    finally:
        _mark(mark, "ended")


@app.task(execution="process")
def sleep_in_process(seconds: float, mark: str = "") -> None:
    """Wait in a system call."""
    _mark(mark, "began")
    time.sleep(seconds)


@app.task(execution="process")
def ignore_in_process(marker: str = os.devnull) -> None:
    """Create a file, and ignore every request to stop."""
    while True:
        try:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            Path(marker).write_text("")
            time.sleep(60)
        except BaseException:
            continue


@app.task
def log_in_thread() -> None:
    """Do nothing but log."""
    while True:
        logging.getLogger("raftq.tests.chatty").info("still here")


def _wait_for_another(mark: str) -> None:
    current().control.wait_for([current().task_id])
    while not Path(mark).exists():
        time.sleep(0.01)
    current().control.wait_for([])


@app.task
async def wait_for_another(mark: str) -> None:
    await asyncio.to_thread(_wait_for_another, mark)


@app.task
def wait_for_another_in_thread(mark: str) -> None:
    _wait_for_another(mark)


@app.task(execution="process")
def wait_for_another_in_process(mark: str) -> None:
    _wait_for_another(mark)


@app.task
async def exit_in_a_part() -> None:
    """Await a coroutine that calls sys.exit, concurrently with another."""
    await asyncio.gather(asyncio.sleep(0), _exit())


async def _exit() -> None:
    sys.exit("this part cannot continue")


@app.task
def wait_in_thread(seconds: float) -> None:
    """Sleep repeatedly for short intervals."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        threading.Event().wait(0.02)


@app.task
def wait_for_an_answer() -> None:
    """Wait as blocking calls of the library do."""
    lock = threading.Lock()
    lock.acquire()
    wait_for_lock(lock)


@app.task(execution="process")
def extend_when_ended_in_process(marker: str = os.devnull) -> None:
    """Create a file, request more time after the limit has passed, and then hang."""
    try:
        Path(marker).write_text("")
        time.sleep(60)
    finally:
        current().extend(30.0)
        ignore_in_process.function()


def _traced(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def inner(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return inner


@app.task
@_traced
async def wait_decorated(mark: str = "") -> None:
    """Wait forever in a coroutine that a `def` returned, and create a marker when cancelled."""
    _mark(mark, f"began-{threading.current_thread().name}")
    try:
        await asyncio.Event().wait()
    finally:
        _mark(mark, "ended")


# ---------------------------------------------------------------- programs

# A shell with a child. With `deaf` set to "trap '' TERM;", both ignore SIGTERM.
_SHELL = "{deaf} sleep 30 & echo $! >> {mark}; echo $$ >> {mark}; wait; sleep 30"


@app.task
async def call_from_loop(mark: str, deaf: str = "") -> None:
    """Wait for a shell."""
    shell = await asyncio.create_subprocess_shell(_SHELL.format(mark=mark, deaf=deaf))
    await shell.wait()


@app.task
def call_from_thread(mark: str, deaf: str = "") -> None:
    """Wait for a shell, as most code does."""
    subprocess.run(_SHELL.format(mark=mark, deaf=deaf), shell=True, check=False)


@app.task(execution="process")
def call_from_timed_step(mark: str) -> None:
    """Wait for a shell in the thread of a step, and note whether the step continues."""

    def step() -> None:
        os.system(_SHELL.format(mark=mark, deaf=""))
        Path(f"{mark}.continued").touch()

    def react_late(*_: object) -> None:
        time.sleep(0.2)
        raise SystemExit

    signal.signal(signal.SIGTERM, react_late)  # This lets the step's thread run first.
    step_calls.call("shell", (step, (), {}), 60)


@app.task(execution="process")
def call_from_process(mark: str, deaf: str = "") -> None:
    """Wait for a shell in a call that no signal interrupts."""
    os.system(_SHELL.format(mark=mark, deaf=deaf))


@app.task(execution="process")
def call_with_signal_blocked(marker: str) -> int:
    """Return a subprocess's exit status, unless another thread receives the interrupt."""
    with subprocess.Popen(["sleep", "120"]) as program:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        Path(marker).touch()
    time.sleep(0.1)
    return program.returncode


# ---------------------------------------------------------------- what runs can ask for


@app.task
async def extend_and_wait(first: float, then: float) -> str:
    """Ask for more time, and take some of it."""
    current().extend(first)
    await asyncio.sleep(then)
    return "done"


@app.task
def extend_in_thread(first: float, then: float) -> str:
    current().extend(first)
    time.sleep(then)
    return "done"


@app.task(execution="process")
def extend_in_process(first: float, then: float) -> str:
    current().extend(first)
    time.sleep(then)
    return "done"


@app.task(execution="process")
def facts_in_process() -> list[str]:
    """Return the context's details and the process id."""
    run = current()
    return [str(run.task_id), run.name, run.queue, str(run.attempt), str(run.token)]


@app.task
def facts_in_thread() -> list[str]:
    run = current()
    return [str(run.task_id), run.name, run.queue, str(run.attempt), str(run.token)]


@app.task
async def facts() -> list[str]:
    run = current()
    return [str(run.task_id), run.name, run.queue, str(run.attempt), str(run.token)]


# ---------------------------------------------------------------- processes that die


@app.task(execution="process")
def pid() -> int:
    """Return the child's process id."""
    return os.getpid()


@app.task(execution="process")
def grow(megabytes: int) -> int:
    """Take memory and keep it; return the child's process id."""
    _kept.append(bytes(b"x" * (megabytes << 20)))
    return os.getpid()


_kept: list[bytes] = []


@app.task(execution="process")
def exit_at_once(code: int) -> None:
    """Exit the process immediately."""
    os._exit(code)


@app.task(execution="process")
def kill_itself() -> None:
    """Die by SIGKILL, as under the OOM killer."""
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(execution="process")
def kill_itself_and_leave_a_child() -> None:
    """Die while a forked child survives and holds the same files."""
    if os.fork() == 0:
        time.sleep(120)  # This outlasts the test.
        os._exit(0)
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(execution="process")
def end_helpers_in_process() -> list[int | None]:
    """Fork helpers and end each at once; return their exit codes."""
    helpers = [
        multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,))
        for _ in range(40)
    ]
    for helper in helpers:
        helper.start()
        helper.terminate()
    for helper in helpers:
        helper.join(5)
    codes = [helper.exitcode for helper in helpers]
    for helper in helpers:
        helper.kill()
    return codes


@app.task(execution="process")
def leave_politely() -> None:
    """Call sys.exit, which raises an ordinary exception."""
    sys.exit(3)


def _mark(path: str, word: str) -> None:
    if path:
        with Path(path).open("a") as file:
            file.write(f"{word}\n")


@app.task
def use_fork_server(marker: str) -> None:
    helper = multiprocessing.get_context("forkserver").Process(target=time.sleep, args=(60,))
    helper.start()
    Path(marker).write_text(f"{helper.pid}\n")
    while True:
        time.sleep(0.01)
