"""Where a step's function runs, and how it is stopped at its timeout."""

import asyncio
import contextvars
import signal
import subprocess
import sys
import threading
import time
from contextlib import contextmanager, suppress

import pytest
from tests.support.asyncs import asynchronous, until

from raftq import App, StepTimeout, current
from raftq.app.durable.drivers import step_calls, thread_pool
from raftq.app.durable.drivers.step_calls import ATTEMPT_THREADS_MAX, acall, call
from raftq.app.errors import LimitReached
from raftq.app.execution.interrupting import Limited, interrupt_run
from raftq.app.jobs.run_control import current_run

DEADLINE = 20
SHORT = 0.05


async def through_call(function, timeout):
    return await asyncio.to_thread(call, "step", (function, (), {}), timeout)


async def through_acall(function, timeout):
    return await acall("step", (function, (), {}), timeout)


both = pytest.mark.parametrize("run", [through_call, through_acall])


class Blocked:
    """A step that blocks in C until it is released."""

    def __init__(self):
        self.gate = threading.Lock()
        self.gate.acquire()
        self.events = []

    def __call__(self):
        try:
            self.events.append("started")
            self.gate.acquire(True, DEADLINE)
            self.events.append("continued")
        finally:
            self.events.append("ended")

    async def release(self):
        self.gate.release()
        await until(lambda: "ended" in self.events)
        return self.events


async def time_out(run, function, has_started):
    """Run a step into its timeout. On a busy machine, a short one may pass before it starts."""
    timeout = SHORT
    while not has_started():
        with pytest.raises(StepTimeout, match="'step'"):
            await run(function, timeout)
        timeout *= 2


def test_a_step_without_a_timeout_runs_in_the_thread_of_its_task():
    assert call("step", (threading.get_ident, (), {}), None) == threading.get_ident()


@both
@asynchronous
async def test_a_thread_gets_the_context_and_enters_the_scope(run):
    variable, threads = contextvars.ContextVar("variable"), []

    @contextmanager
    def scope():
        yield
        threads.append(threading.get_ident())

    variable.set("value")
    step_calls.step_thread_scope.set(scope)
    value, thread = await run(lambda: (variable.get(), threading.get_ident()), DEADLINE)
    assert (value, [thread]) == ("value", threads)


@both
@asynchronous
async def test_a_plain_function_does_not_continue_after_its_timeout(run):
    step = Blocked()
    await time_out(run, step, lambda: step.events)
    assert await step.release() == ["started", "ended"]
    assert await run(lambda: sum(range(1_000)), DEADLINE) == 499_500


@both
@asynchronous
async def test_a_function_that_cannot_be_interrupted_at_its_timeout_is_interrupted_later(run):
    gate, events = threading.Event(), []
    other = threading.Thread(target=gate.wait, args=[DEADLINE])
    other.start()

    def step():
        events.append("started")
        try:
            other.join()
            while True:
                time.sleep(0.001)
        finally:
            events.append("ended")

    await time_out(run, step, lambda: events)
    gate.set()
    await until(lambda: "ended" in events)


@pytest.mark.only_if(sys.platform == "linux", reason="subprocesses are found through /proc")
@asynchronous
async def test_a_stopped_step_ends_its_own_subprocesses_only():
    programs = []

    def start():
        programs.append(subprocess.Popen(["sleep", "60"]))

    def step():
        start()
        while True:
            time.sleep(0.001)

    await through_acall(start, DEADLINE)
    with programs[0] as earlier:
        running = asyncio.create_task(through_acall(step, DEADLINE))
        await until(lambda: len(programs) == 2)
        running.cancel()
        await until(lambda: programs[1].poll() is not None)
        earlier.kill()
    assert (earlier.returncode, programs[1].returncode) == (-signal.SIGKILL, -signal.SIGTERM)


@pytest.mark.only_if(sys.platform == "linux", reason="subprocesses are found through /proc")
@asynchronous
async def test_a_subprocess_that_ignores_sigterm_is_killed(monkeypatch, tmp_path):
    monkeypatch.setattr(step_calls, "_KILL_SECONDS", SHORT)
    programs = []

    def step():
        command = "trap '' TERM; touch ready; exec sleep 60"
        programs.append(subprocess.Popen(command, shell=True, cwd=tmp_path))
        while True:
            time.sleep(0.001)

    running = asyncio.create_task(through_acall(step, DEADLINE))
    await until(lambda: programs and (tmp_path / "ready").exists())
    running.cancel()
    await until(lambda: programs[0].poll() == -signal.SIGKILL)


@pytest.mark.parametrize(
    ("timeout", "events"), [(DEADLINE, ["ended"]), (None, ["continued", "ended"])]
)
@asynchronous
async def test_cancelling_interrupts_a_plain_function_only_if_it_has_a_timeout(timeout, events):
    step = Blocked()
    running = asyncio.create_task(through_acall(step, timeout))
    await until(lambda: step.events)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert await step.release() == ["started", *events]


@pytest.mark.parametrize("timeout", [None, DEADLINE])
@asynchronous
async def test_the_time_limit_of_the_task_interrupts_its_step(timeout):
    step, errors = Blocked(), []

    def task():
        try:
            call("step", (step, (), {}), timeout)
        except LimitReached as error:
            errors.append(error)

    thread = threading.Thread(target=task)
    thread.start()
    await until(lambda: step.events and interrupt_run(thread.ident, LimitReached))
    await until(lambda: errors or timeout is None)
    assert await step.release() == ["started", "ended"]
    await until(lambda: errors)


@asynchronous
async def test_an_async_function_is_cancelled_even_while_its_task_handles_a_cancellation():
    task = asyncio.current_task()
    task.cancel()
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(0)
    with pytest.raises(StepTimeout):
        await acall("step", (asyncio.sleep, [DEADLINE], {}), SHORT)
    assert task.uncancel() == 0


@pytest.mark.parametrize("is_at_limit", [False, True])
@asynchronous
async def test_a_timeout_swallows_no_cancellation_that_arrives_with_it(is_at_limit):
    async def step():
        try:
            await asyncio.sleep(DEADLINE)
        finally:
            limited.is_at_limit = is_at_limit
            asyncio.current_task().cancel()
            await asyncio.sleep(DEADLINE)

    async def task():
        with pytest.raises(LimitReached if is_at_limit else asyncio.CancelledError):
            await limited

    limited = Limited(through_acall(step, SHORT))
    await asyncio.create_task(task())


@both
@pytest.mark.parametrize("error", [TimeoutError("its own"), KeyError()])
@asynchronous
async def test_an_exception_of_the_function_is_raised_unchanged(run, error):
    def step():
        raise error

    with pytest.raises(type(error)) as caught:
        await run(step, DEADLINE)
    assert repr(caught.value) == repr(error)


@asynchronous
async def test_stop_iteration_does_not_hang_a_coroutine():
    with pytest.raises(RuntimeError) as caught:
        await through_acall(iter(()).__next__, DEADLINE)
    assert isinstance(caught.value.__cause__, StopIteration)


@asynchronous
async def test_the_plain_steps_of_different_attempts_never_wait_for_each_other():
    barrier = threading.Barrier(ATTEMPT_THREADS_MAX + 10, timeout=DEADLINE)

    async def attempt():
        current_run.set(object())
        await through_acall(barrier.wait, None)

    await asyncio.gather(*(attempt() for _ in range(barrier.parties)))


@asynchronous
async def test_one_attempt_has_a_bounded_number_of_threads_which_end_when_idle(monkeypatch):
    monkeypatch.setattr(thread_pool, "_IDLE_SECONDS", SHORT)
    gate, threads = threading.Event(), []

    def step():
        threads.append(threading.current_thread())
        gate.wait(DEADLINE)

    steps = asyncio.gather(*(through_acall(step, None) for _ in range(300)))
    await until(lambda: len(threads) >= ATTEMPT_THREADS_MAX)
    await asyncio.sleep(SHORT)
    assert len(threads) == ATTEMPT_THREADS_MAX
    gate.set()
    await steps
    await until(lambda: not any(thread.is_alive() for thread in threads))


def test_the_threads_survive_a_fork_and_do_not_keep_a_process_alive():
    program = """
import os, time
from raftq import StepTimeout
from raftq.app.durable.drivers.step_calls import call

call("before", (int, (), {}), 20)
if os.fork() == 0:
    os._exit(call("in the child", (int, ["7"], {}), 20))
print(os.waitstatus_to_exitcode(os.wait()[1]))
try:
    call("hangs", (time.sleep, [600], {}), 0.1)
except StepTimeout:
    print("timed out")
"""
    output = subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)
    assert output.splitlines() == ["7", "timed out"]


def test_a_task_runs_more_plain_steps_at_once_than_its_loop_has_threads():
    app, barrier = App(), threading.Barrier(40, timeout=DEADLINE)

    @app.task
    async def meet() -> int:
        steps = [current().astep(f"meet-{at}", barrier.wait) for at in range(barrier.parties)]
        return len(set(await asyncio.gather(*steps)))

    with app.testing() as testing:
        meet.enqueue()
        assert testing.run_one().result == barrier.parties


def test_a_timeout_is_enforced_and_replayed_in_testing_mode():
    app, gate = App(), threading.Event()

    @app.durable
    def plain() -> str:
        try:
            current().options(timeout=SHORT).step("slow", gate.wait, DEADLINE)
        except StepTimeout as error:
            current().sleep("pause", "1h")
            return str(error)
        return "finished"

    with app.testing() as testing:
        job = plain.enqueue()
        testing.run_one()
        gate.set()
        testing.advance("1h")
        testing.run_one()
        assert job.result() == "step 'slow' did not finish within its timeout of 0.05 s"
