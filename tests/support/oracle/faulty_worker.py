"""A worker in testing mode that injects faults around its requests, in a repeatable order."""

import asyncio
import logging
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from unittest.mock import patch

from tests.support.oracle import programs as p
from tests.support.oracle.execution import complete
from tests.support.oracle.faults import Fault, Point
from tests.support.oracle.interpreter import Violation
from tests.support.oracle.virtual_loop import VirtualLoop

import raftq
from raftq.protocol.commands import Fail, Requeue
from raftq.protocol.errors import RaftqError
from raftq.testing.memory.clients import MemoryCalls

try:
    from raftq.server.admission.checks import is_command
except ModuleNotFoundError:  # `on_release` runs this module on a released version.
    from raftq.server.admission import is_command
try:
    from raftq.app.execution.outcomes import Interrupted
except ImportError:
    from raftq.worker.executors.timed_run import Interrupted

_SETTLEMENTS = ("Ack", "BackgroundAck", "Fail", "Requeue", "Suspend", "StartWaits", "EndRuns")
"""These are names, because a released version lacks some of the classes."""
_VIRTUAL_SECONDS_MAX = 600
_send = MemoryCalls.call


def new_codecs():
    """Encrypt and offload every value. Testing mode keeps the objects in memory."""
    codecs = import_module("raftq.codecs")  # A released version lacks it.
    return [codecs.Encrypt([codecs.Encrypt.new_key()]), codecs.Offload("unused", above=0)]


def _is_in_task():
    """The last items of a feed are sent after the function, like a settlement."""
    try:
        return raftq.current() is not None
    except raftq.NotRunning:
        return False


@contextmanager
def _without_diagnostics(warnings):
    """Save the time that log lines and the tracebacks of failed attempts would take.

    Only the names of warnings are collected, in the set `warnings`.
    """
    collecting = patch.object(logging.Logger, "warning", lambda _, x, *_a, **_k: warnings.add(x))
    logging.disable(logging.CRITICAL)
    try:
        with patch("sys.tracebacklimit", 0, create=True), collecting:
            yield
    finally:
        logging.disable(logging.NOTSET)


class FaultyWorker:
    """A subclass drives one task in `_run_to_the_end`, and the task's function calls `_begin_run`.

    Of the program, this class reads only `is_async`, `emits`, `has_codecs` and `seed`.
    """

    def __init__(self, app, program, plan, history):
        self._app = app
        self._program = program
        self._plan = plan
        self.history = history
        self.faults = []
        self.warnings = set()
        self._context = None
        """The context of the run in progress."""
        self._fault = None
        """The fault that has hit the run in progress, other than a lost reply."""
        self._asyncio_task = None
        self._late_request = None
        self._delays = 0
        self._last_label = ""
        self._is_own_request = False

    # ------------------------------------------------------------ the worker

    def run(self):
        transport = patch.object(MemoryCalls, "call", lambda *args: self._request(*args))
        self._runner = asyncio.Runner(loop_factory=VirtualLoop)
        with (
            _without_diagnostics(self.warnings),
            transport,
            self._background_work(),
            self._runner,
            self._app.testing() as self._testing,
        ):
            self._client = self._new_client()
            self._app.access.run = self._block_on
            if self._program.is_async:
                loop = self._runner.get_loop()
                with patch("time.monotonic", loop.time):
                    return loop.run_until_complete(self._run_to_the_end())
            return complete(self._run_to_the_end())

    def _new_client(self):
        client = self._testing.async_client()
        if self._program.has_codecs:
            return import_module("raftq.app.codecs.client").with_codecs(client, self._app._codecs)
        return client

    def _background_work(self):
        """Replace what a worker does on other threads with work whose order the seed decides."""
        patches = ExitStack()
        if self._program.emits:
            control = import_module("raftq.app.testing.call").InlineControl
            patches.enter_context(patch.object(control, "send_feed", self._feed_sender(control)))
        if self._program.has_codecs:
            patches.enter_context(patch("raftq.app.codecs.threads.run_all", self._run_codecs))
        return patches

    def _feed_sender(self, control_class):
        send_now = control_class.send_feed

        def send_sometimes(control, buffer):
            """The other entries wait for a record or the outcome, and a crash loses them."""
            control._runs[0]._feed = buffer
            if p.mix(p.mix(self._program.seed, buffer.token, buffer.last_offset)) % 3 == 0:
                send_now(control, buffer)

        return send_sometimes

    async def _run_codecs(self, functions, may_block):
        if not may_block and self._context is not None:
            await self.latency("codecs")
        return [function() for function in functions]

    def _block_on(self, call):
        """Make a blocking call on this thread, which is much faster than on the client's own."""
        if self._program.is_async or self._context is not None:
            return complete(call(self._client))
        return self._runner.get_loop().run_until_complete(call(self._client))

    def _begin_run(self):
        self._context = raftq.current()
        self._asyncio_task = asyncio.current_task() if self._program.is_async else None

    async def _run_one(self, queue=None):
        """Return the record of a run, False if it was interrupted, or None if no task is ready."""
        try:
            if self._program.is_async:
                return await self._arun_one(queue)
            return self._testing.run_one(queue=queue)
        except Interrupted, asyncio.CancelledError, BaseExceptionGroup:
            if self._fault is not Fault.SHUTDOWN:
                raise
            return False
        finally:
            self._context = self._fault = None

    async def _arun_one(self, queue):
        try:
            async with asyncio.timeout(_VIRTUAL_SECONDS_MAX):
                return await self._testing.arun_one(queue=queue)
        except TimeoutError:
            raise Violation("run hangs", f"{self._program!r}\n{self.history}") from None
        finally:
            while leftovers := asyncio.all_tasks() - {asyncio.current_task()}:
                for task in leftovers:
                    task.cancel()
                await asyncio.gather(*leftovers, return_exceptions=True)

    # ------------------------------------------------------------ faults

    def _reach(self, point):
        """Inject the fault that the plan has for a point, and return it."""
        fault = None if self._fault else self._plan(point)
        if fault is not None:
            self.faults.append((str(fault), *point))
        if fault in (None, Fault.LOST_REPLY):
            return fault
        self._fault = fault
        if fault is not Fault.SHUTDOWN:
            self._end_lease()
        else:
            self._context.control.is_unwanted = True
            if not self._program.is_async:
                raise Interrupted
            self._asyncio_task.cancel()
        return fault

    def _send_now(self, request):
        self._is_own_request = True
        try:
            with suppress(RaftqError):
                complete(request)
        finally:
            self._is_own_request = False

    def _record_tries(self):
        with suppress(ModuleNotFoundError):  # A released version records none.
            steps = import_module("raftq.app.execution.interrupted_steps")
            self._send_now(steps.record_interrupted_steps(self._client, self._context._run, 1))

    def _end_lease(self):
        self._send_now(self._client.fail(self._context.token, "crashed", delay=0, is_crash=True))

    async def _request(self, transport, call, timeout):
        if self._context is None or self._is_own_request or not is_command(call):
            return await _send(transport, call, timeout)
        is_settlement = type(call).__name__ in _SETTLEMENTS or not _is_in_task()
        if self._fault is Fault.SHUTDOWN and isinstance(call, Fail | Requeue):
            self._record_tries()
            self._send_now(self._client.requeue(self._context.token))
        kind = "settlement" if is_settlement else "commit"
        name = f"{type(call).__name__} {getattr(call, 'name', self._last_label)}"
        if not is_settlement:
            await self.latency(name)
        before = self._reach(Point("before", kind, name))
        reply = complete(_send(transport, call, timeout))
        if self._late_request is not None:
            self._send_now(_send(transport, self._late_request, timeout))
        self._late_request = call if before is Fault.LOST_REPLY else None
        if self._reach(Point("after", kind, name)) is Fault.LOST_REPLY:
            await self.latency(name)
            reply = complete(_send(transport, call, timeout))
        if not is_settlement:
            await self.latency(name)
        return reply

    async def latency(self, name):
        if self._program.is_async:
            self._delays += 1
            await asyncio.sleep(p.mix(p.mix(self._program.seed, name, self._delays)) % 4 / 1_000)
