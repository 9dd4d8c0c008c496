"""Executes a program with raftq's public API, as the function of a task.

The code is written once, as coroutines. In a `def` task they call the blocking API, so they never
yield and need no event loop.
"""

import asyncio
import errno
import itertools
import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from types import SimpleNamespace

from tests.support.oracle import programs as p
from tests.support.oracle.history import (
    Called,
    CancelReceived,
    Continued,
    Finished,
    Joined,
    Saw,
    Started,
    WantsSignal,
)

import raftq

TAKEN_KEY = "taken"
_SHORT_SECONDS = 0.05
_SHORT_BLOCKING_SECONDS = 0.002
"""A `def` task spends real time even in testing mode."""
_LONG_SECONDS = 3_600


class ServiceError(Exception):
    """Like many real exceptions, it cannot be rebuilt by calling its class with its `args`."""

    def __init__(self, label, *, status):
        super().__init__(f"the service rejected {label}")
        self.label = label
        self.response = SimpleNamespace(status=status)


class Declined(ServiceError):
    pass


class Down(ServiceError):
    pass


class Other(Exception):
    pass


CancelRequested = getattr(raftq, "CancelRequested", type("CancelRequested", (BaseException,), {}))
"""A released version lacks it."""
_CLASSES = {"Exception": Exception, "ServiceError": ServiceError, "Declined": Declined}
_CLASSES |= {"Down": Down, "OSError": OSError, "StepTimeout": TimeoutError}
_CLASSES |= {"CancelRequested": CancelRequested}


def describe(error):
    """Return what a handler reads from an exception."""
    name = type(error).__name__
    match error:
        case BaseExceptionGroup():
            texts = [text for member in error.exceptions for text in describe(member).split(" & ")]
            return " & ".join(sorted(texts))
        case ServiceError():
            return f"{name}({error.label}, {error.response.status}, {error})"
        case ConnectionResetError():
            return f"OSError({error.strerror}, {errno.errorcode[error.errno]})"
        case raftq.InvalidStep() if "replay" in str(error):  # No program expects a divergence.
            return f"{name}({error})"
    return name


def _raise_other():
    raise Other


def _is_outcome(error):
    """Return whether the program has raised an exception, and is not just being unwound."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(_is_outcome, error.exceptions))
    return isinstance(error, Exception | CancelRequested)


def complete(coroutine):
    """Run a coroutine that needs no event loop."""
    try:
        while True:
            assert coroutine.send(None) is None, "the coroutine needs an event loop"
    except StopIteration as finished:
        return finished.value


@dataclass
class _Branch:
    failures: list[str] = field(default_factory=list)
    """The labels of the operations that have failed before this point."""
    names_waits: bool = False
    """A retry can skip a handler, which would renumber the unnamed waits after it."""
    is_concurrent: bool = False
    is_nested: bool = False
    is_background: bool = False
    gate: asyncio.Event | None = None
    """The functions of this branch's steps do not end before it is set."""

    def acts_on(self, label):
        name = p.step_name(label)
        return tuple(failure for failure in self.failures if p.step_name(failure) != name)


class Execution:
    """One run of a program.

    Args:
        host: Has the `history`, and decides what differs between testing mode and real workers.
    """

    def __init__(self, program, host):
        self._program = program
        self._host = host
        self._history = host.history
        self._run = raftq.current()
        self._token = self._run.token
        self._has_ended = False
        self._has_returned = False
        self._round = 0
        self._must_stop = False
        self._open_waits = {}
        """By label, the branch and the signals of each open wait."""
        self._call_numbers = itertools.count()

    async def main(self, key, round_, state):
        self._round = round_
        self._log(Started(self._token, round_, state))
        try:
            if self._program.mistake:
                await self._make_mistake()
            result = await self._block(self._program.body, "s", state, _Branch())
        except BaseException as error:
            if _is_outcome(error):
                self._log(Finished(self._token, "error", describe(error)))
            raise
        else:
            self._log(Finished(self._token, "value", result))
            is_last = round_ + 1 == self._program.rounds
            return result if is_last else self._run.again(key, round_ + 1, result)
        finally:
            self._has_ended = self._has_returned = True

    async def _make_mistake(self):
        def append(items) -> None:
            if self._program.mistake == "step_changed_argument":
                items.append(1)

        await self._call(self._run, "step", "mistake", self._for_task(append), [])
        if self._program.mistake == "enqueue_outside_step":
            await self._call(self._host.child({"delay": _LONG_SECONDS}, "", 0, False), "enqueue")

    def _for_task(self, function):
        """Make a function async in an async task, which would otherwise run it in a thread."""

        async def async_function(argument):
            return function(argument)

        return async_function if self._program.is_async else function

    def _emit(self, name, place, state, call=None):
        if self._program.emits:
            self._run.emit(name, [self._round, place, state, call])

    def _emit_place(self, path, state, branch):
        if branch.is_nested or not self._has_returned:
            self._emit("at", path, state)

    @contextmanager
    def _emitting(self, label, argument):
        call = f"{self._token}.{next(self._call_numbers)}"
        self._emit("start", label, argument, call)
        try:
            yield
        finally:
            self._emit("end", label, argument, call)

    def _log(self, event):
        """Log what the function saw, unless it is only being unwound."""
        if not self._has_ended:
            self._host.log(event)

    def _on_cancelled(self):
        self._has_ended |= getattr(self._run.control, "is_unwanted", False)

    def _node(self, node, path, state, branch):
        return getattr(self, f"_{type(node).__name__.lower()}")(node, path, state, branch)

    async def _block(self, block, path, state, branch):
        for index, node in enumerate(block):
            self._emit_place(f"{path}.{index}", state, branch)
            state = await self._node(node, f"{path}.{index}", state, branch)
        self._emit_place(f"{path}.end", state, branch)
        return state

    # ------------------------------------------------------------ operations

    async def _call(self, target, method, *args, **kwargs):
        if self._program.is_async:
            return await getattr(target, f"a{method}")(*args, **kwargs)
        return getattr(target, method)(*args, **kwargs)

    async def _observe(self, label, branch, operation, *, is_wait=False, signals=()):
        """Await an operation, and log its outcome."""
        acts_on = tuple(branch.failures)
        # A step that is running when the function ends is still recorded, with its inner steps.
        log = self._host.log if branch.is_nested else self._log
        if self._must_stop:
            log = self._log_continuation
        if is_wait:
            self._open_waits[label] = branch, signals
        try:
            value = await operation
        except (Exception, CancelRequested) as error:
            if isinstance(error, CancelRequested):
                self._log_receiver(label)
            log(Saw(self._token, label, "error", describe(error), acts_on if is_wait else ()))
            branch.failures.append(label)
            raise
        except asyncio.CancelledError:
            self._on_cancelled()
            self._log(Saw(self._token, label, "cancelled"))
            raise
        except BaseException:
            self._has_ended = True
            raise
        finally:
            self._open_waits.pop(label, None)
        log(Saw(self._token, label, "value", value, acts_on))
        return value

    def _log_continuation(self, seen):
        self._host.log(Continued(self._token, seen.label))

    def _log_receiver(self, label):
        waits = self._open_waits
        if any(signals for _, signals in waits.values()):
            awaited = tuple(wait for wait, (branch, _) in waits.items() if not branch.is_background)
            self._log(CancelReceived(self._token, label, tuple(waits), awaited))

    def _effect(self, label, argument, acts_on):
        key = raftq.current().idempotency_key
        self._host.effect(Called(self._token, label, argument, key, acts_on))

    def _step_function(self, node, label, branch):
        acts_on = branch.acts_on(label)

        def call_service(argument):
            """Return the value, or None if the service hangs."""
            self._effect(label, argument, acts_on)
            has_hiccup = (
                node.policy and 0 < self._history.calls.get(label, 0) <= node.policy.hiccups
            )
            if not (self._history.is_broken(label, node.outage) or has_hiccup):
                return p.mix(label)
            if node.hangs:
                return None
            if node.error == "OSError":
                raise OSError(errno.ECONNRESET, label)
            raise _CLASSES[node.error](label, status=503)

        def function(argument) -> int:
            if node.hangs and self._history.is_broken(label, node.outage):
                # It has no effect, which could come at any time after its thread was abandoned.
                for _ in range(60_000):
                    time.sleep(0.001)
            with self._emitting(label, argument):
                try:
                    return call_service(argument)
                finally:
                    self._host.block(label)

        async def async_function(argument) -> int:
            with self._emitting(label, argument):
                try:
                    value = call_service(argument)
                finally:
                    if branch.gate:
                        await branch.gate.wait()
                    await self._host.latency(label)
                return await asyncio.sleep(60) if value is None else value

        # A thread cannot be cancelled, so its effect could come at any later time.
        may_use_thread = self._host.has_threads and not (branch.is_concurrent or node.hangs)
        uses_thread = may_use_thread and p.mix(label, self._program.seed) % 2
        return async_function if self._program.is_async and not uses_thread else function

    def _options(self, node, label):
        options = {}
        if node.policy:
            options = {"max_attempts": node.policy.max_attempts, "backoff": _SHORT_SECONDS}
            if node.policy.fails_on_error:
                options["fail_on"] = _CLASSES[node.error]
        if node.error == "StepTimeout":
            short = _SHORT_SECONDS if self._program.is_async else _SHORT_BLOCKING_SECONDS
            is_broken = self._history.is_broken(label, node.outage)
            options["timeout"] = short if is_broken else _LONG_SECONDS
        return options

    async def _step(self, node, label, state, branch):
        async def step():
            options = self._options(node, label)
            target = self._run.options(**options) if options else self._run
            function = self._step_function(node, label, branch)
            if node.error != "TimeoutError":
                return await self._call(target, "step", p.step_name(label), function, state)
            # On a busy machine, a short timer could also expire while a value is replayed.
            may_expire = node.outage and label not in self._history.returned
            async with asyncio.timeout(_SHORT_SECONDS if may_expire else _LONG_SECONDS):
                return await target.astep(label, function, state)

        return p.mix(state, await self._observe(label, branch, step()))

    async def _nested(self, node, label, state, branch):
        acts_on = branch.acts_on(label)

        async def async_function(argument) -> int:
            self._effect(label, argument, acts_on)
            return await self._block(node.body, label, argument, replace(branch, is_nested=True))

        def function(argument) -> int:
            return complete(async_function(argument))

        chosen = async_function if self._program.is_async else function
        step = self._call(self._run, "step", label, chosen, state)
        return p.mix(state, await self._observe(label, branch, step))

    async def _retryloop(self, node, path, state, branch):
        for number in range(node.tries):
            step = p.Step(p.FOREVER if number < node.failures else 0)
            try:
                return await self._step(step, f"{path}@{number}", state, branch)
            except Declined:
                if number == node.tries - 1:
                    raise
                if node.sleeps:
                    await self._sleep(p.Sleep(), f"{path}.pause{number}", state, branch)

    async def _invalid(self, node, label, state, branch):
        def function(argument):
            self._effect(label, argument, branch.acts_on(label))
            is_large = node.reason == "large value" and not self._program.has_codecs
            return bytes(2**20 + 1) if is_large else object()

        async def call():
            try:
                if node.reason == "too many signals":
                    await self._call(self._run, "wait_signal", *map(str, range(17)), step=label)
                else:
                    name = label if node.has_effect else f"{label}.valid"
                    await self._call(self._run, "step", name, self._for_task(function), state)
            except raftq.InvalidStep as error:
                if self._program.is_strict:
                    # This is the task's outcome, whatever the function does from here on.
                    self._host.log(Saw(self._token, label, "error", describe(error)))
                    self._host.log(Finished(self._token, "error", describe(error)))
                    self._must_stop = self._has_ended = self._has_returned = True
                raise
            return "accepted"

        state = await self._step(p.Step(), f"{label}.valid", state, branch)
        return p.mix(state, await self._observe(label, branch, call()))

    async def _sleep(self, node, label, state, branch):
        async def sleep():
            await self._call(self._run, "sleep", label, node.length * _SHORT_SECONDS)
            return 0

        await self._observe(label, branch, sleep(), is_wait=True)
        return state

    def _timeout(self, label, signals=(), can_finish=False):
        """Ask for a signal if the wait needs one, and return a timeout that only hopeless waits
        reach."""
        can_receive = not set(signals).isdisjoint(p.SIGNALS)
        if can_receive and (self._round, label) not in self._history.signal_waits:
            self._history.add(WantsSignal(self._token, label))
        return _LONG_SECONDS if can_receive or can_finish else _SHORT_SECONDS

    async def _wait(self, node, label, state, branch):
        async def wait():
            name = label if node.is_named or branch.names_waits else None
            options = {"step": name, "timeout": node.length * self._timeout(label, node.signals)}
            signal = await self._call(self._run, "wait_signal", *node.signals, **options)
            return f"{signal.name} {signal.value}"

        seen = await self._observe(label, branch, wait(), is_wait=True, signals=node.signals)
        return p.mix(state, seen)

    async def _send_own(self, path, values, state, branch):
        """Send signals to this task from a step, and return their name."""
        label, name = f"{path}.send", f"{path} {self._round}"
        acts_on, job = branch.acts_on(label), self._run.app.job(self._run.task_id)

        async def async_function(argument) -> int:
            with self._emitting(label, argument):
                self._effect(label, argument, acts_on)
                for value in values:
                    await self._call(job, "signal", name, value)
            return p.mix(label)

        def function(argument) -> int:
            return complete(async_function(argument))

        chosen = async_function if self._program.is_async else function
        await self._observe(label, branch, self._call(self._run, "step", label, chosen, state))
        return name

    async def _receive_own(self, label, name, branch):
        async def wait():
            options = {"step": label, "timeout": _SHORT_SECONDS, "type": int}
            return (await self._call(self._run, "wait_signal", name, **options)).value

        return await self._observe(label, branch, wait(), is_wait=True, signals=[name])

    async def _echo(self, node, path, state, branch):
        name = await self._send_own(path, node.values, state, branch)
        for number in range(len(node.values) + 1):
            with suppress(raftq.UnreadableResult, raftq.WaitTimeout):
                state = p.mix(state, await self._receive_own(f"{path}.echo{number}", name, branch))
        return state

    async def _malformed(self, node, label, state, branch):
        name = await self._send_own(label, ["malformed"] + [1] * node.is_corrected, state, branch)
        return p.mix(state, await self._receive_own(label, name, branch))

    async def _start(self, label, kinds, state, branch, is_unordered=False, is_key_taken=False):
        """Spawn children, and return their jobs by their labels."""
        children = {f"{label}.child{index}": kind for index, kind in enumerate(kinds)}
        labels = self._host.unordered(list(children)) if is_unordered else list(children)
        jobs = {}

        def draft(child):
            options = {"delay": _LONG_SECONDS} if children[child] == "never runs" else {}
            if is_key_taken and child.endswith("child0"):
                options["unique_key"] = TAKEN_KEY
            return self._host.child(options, child, state, children[child] == "fails", self._round)

        async def spawn():
            group = self._run.app.group([draft(child) for child in labels])
            spawned = await self._call(self._run, "spawn", label, group)
            jobs.update(zip(labels, spawned, strict=True))
            return len(jobs)

        await self._observe(label, branch, spawn())
        return jobs

    async def _spawn(self, node, path, state, branch):
        jobs = await self._start(
            path, node.children, state, branch, node.is_unordered, node.is_key_taken
        )
        state = await self._block(node.between, path, state, branch)
        label = f"{path}.join"

        async def join():
            timeout = self._timeout(label, can_finish="never runs" not in node.children)
            listed = list(jobs.values())
            results = await self._call(self._run, "join", label, listed, timeout=timeout)
            return p.mix(sorted(zip(jobs, results, strict=True)))

        return p.mix(state, await self._observe(label, branch, join(), is_wait=True))

    async def _first(self, node, path, state, branch):
        jobs = await self._start(path, node.children, state, branch) if node.children else {}
        label = f"{path}.first"

        async def first():
            can_finish = any(child != "never runs" for child in node.children)
            timeout = self._timeout(label, node.signals, can_finish)
            events = (*node.signals, *jobs.values())
            winner = await self._call(self._run, "first", label, *events, timeout=timeout)
            if isinstance(winner, raftq.ReceivedSignal):
                return f"{winner.name} {winner.value}"
            (child,) = [child for child, job in jobs.items() if job is winner]
            try:
                return f"{child} {await self._call(winner, 'result')}"
            except raftq.TaskFailed:
                return f"{child} failed"

        seen = await self._observe(label, branch, first(), is_wait=True, signals=node.signals)
        return p.mix(state, seen)

    # ------------------------------------------------------------ control flow

    async def _if(self, node, path, state, branch):
        if state % 2 == 0:
            return await self._block(node.then, f"{path}.then", state, branch)
        return await self._block(node.otherwise, f"{path}.else", state, branch)

    async def _loop(self, node, path, state, branch):
        for number in range(node.count):
            state = await self._block(node.body, f"{path}.pass{number}", state, branch)
        return state

    async def _try(self, node, path, state, branch):
        try:
            return await self._block(node.body, path, state, branch)
        except _CLASSES[node.catches] as error:
            text = describe(error)
            path, inside = p.handler_path(path, text), replace(branch, names_waits=True)
            state = await self._block(node.handler, path, p.mix(state, text), inside)
            match node.ending:
                case "raise":
                    raise
                case "raise other":
                    raise Other  # noqa: B904 - programs are written like this too
                case "raise other from":
                    raise Other from error
                case "raise other in helper":
                    _raise_other()
                case "KeyError":
                    return {}[state]
                case "RetryLater":
                    raise raftq.RetryLater(_SHORT_SECONDS) from None
                case "DoNotRetry":
                    raise raftq.DoNotRetry("the handler gave up") from error
            return state

    async def _finally(self, node, path, state, branch):
        try:
            return await self._block(node.body, path, state, branch)
        finally:
            inside = replace(branch, names_waits=True)
            await self._block(node.cleanup, f"{path}.finally", state, inside)

    async def _softdeadline(self, node, path, state, branch):
        def start(step, name, own):
            return asyncio.create_task(self._step(step, f"{path}.{name}", state, own))

        prompt, known = replace(branch, is_concurrent=True), len(branch.failures)
        late = replace(prompt, failures=list(branch.failures), gate=asyncio.Event())
        tasks = [start(node.late, "late", late)]
        tasks += [start(p.Step(), f"prompt{index}", prompt) for index in range(node.prompt)]
        try:
            await asyncio.gather(*tasks[1:])  # They are in time even on a busy machine.
            done, _ = await asyncio.wait(tasks, timeout=_SHORT_SECONDS)
            late.gate.set()
            result = p.mix(state, [tasks.index(task) for task in done])
            return await self._node(node.then, f"{path}.then", result, branch)
        except asyncio.CancelledError:
            self._on_cancelled()
            raise
        finally:
            if not late.gate.is_set():  # The run is being unwound.
                tasks[0].cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            branch.failures += late.failures[known:]

    async def _concurrent(self, node, path, state, branch):
        order = []

        async def run_branch(index):
            own = replace(branch, failures=list(before), is_concurrent=True)
            own.is_background = node.kind == "background" and index < len(node.branches) - 1
            try:
                return await self._block(node.branches[index], f"{path}.b{index}", state, own)
            finally:
                order.append(index)
                ended[index] = own

        before, ended, is_cancelled = list(branch.failures), {}, False
        try:
            functions = [partial(run_branch, index) for index in range(len(node.branches))]
            results = await _run_concurrently(node.kind, functions, order)
        except asyncio.CancelledError:
            self._on_cancelled()
            is_cancelled = True
            raise
        finally:
            self._log(Joined(self._token, path, tuple(order), is_cancelled))
            for own in ended.values():
                branch.failures += own.failures[len(before) :]
        return p.mix(state, results, order if node.uses_order else None)


async def _run_as_completed(functions):
    semaphore = asyncio.Semaphore(len(functions) - 1)

    async def limited(index):
        async with semaphore:
            try:
                return index, await functions[index]()
            except (Exception, CancelRequested, BaseExceptionGroup) as error:
                return index, describe(error)

    coroutines = [limited(index) for index in range(len(functions))]
    pending = list(asyncio.as_completed(coroutines))
    try:
        return [await result for result in pending]
    finally:
        for result in pending:
            result.close()


async def _run_concurrently(kind, functions, order):
    if kind == "as_completed":
        return await _run_as_completed(functions)
    coroutines = [function() for function in functions]
    if kind == "gather":
        return await asyncio.gather(*coroutines)
    if kind == "return_exceptions":
        results = await asyncio.gather(*coroutines, return_exceptions=True)
        return [describe(x) if isinstance(x, BaseException) else x for x in results]
    if kind == "TaskGroup":
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(coroutine) for coroutine in coroutines]
        return [task.result() for task in tasks]
    foreground = coroutines.pop() if kind == "background" else None
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        if foreground:
            return [await foreground]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return [tasks[order[0]].result()]
