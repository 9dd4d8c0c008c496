"""Simulated processes: asyncio event loops that take turns on the world's virtual clock.

The fault model is:

- Each process has a **monotonic clock** with an arbitrary origin and a slightly wrong rate, and a
  **wall clock** whose error can change in steps.
- As in asyncio, each **iteration** runs the callbacks that were ready at its start. An iteration
  takes virtual time, and blocking work makes it longer.
- A **paused** process (SIGSTOP, a frozen VM) runs no iterations. Its input is buffered, and its
  clocks keep running.
- A **killed** process never runs again. Code in the middle of an iteration gets `ProcessKilled` at
  its next file operation, and anything that it sends is dropped.

Threads, executors and real sockets are not supported.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import ExitStack
from contextvars import Context, copy_context
from heapq import heappop, heappush
from random import Random
from typing import Any, Final, Protocol, TypeVarTuple

from msgspec import Struct

from raftq.selftest.simulation.environment.asyncio_internals import (
    allow_pending_destruction,
    set_running_loop,
)
from raftq.selftest.simulation.environment.goals import Goal

Ts = TypeVarTuple("Ts")

WALL_AT_MS = 1_800_000_000_000
"""The wall clock at virtual time 0, in milliseconds since 1970."""

_POLL_SECONDS = 0.005

ITERATION_SECONDS: Final = 20e-6
"""The minimum duration of an iteration."""

CLOCK_READ_SECONDS: Final = 5e-6
"""Each clock read by PySyncObj advances the clock, so that its busy loops terminate."""

_CLOCK_READS_MAX: Final = 10_000
"""This many reads in one iteration indicate a busy loop. Each message needs one or two, and more
than a thousand messages can arrive together when a link recovers."""


class World:
    """The discrete-event scheduler: one virtual clock, one event queue and one seed.

    Nothing in the simulation reads a real clock, sleeps, or uses randomness that does not derive
    from the seed. The same seed therefore gives the same run, byte for byte, on every machine.
    """

    def __init__(self, seed: str) -> None:
        self.seed = seed
        self.now = 0.0
        self.current: SimProcess | None = None
        self.last: SimProcess | None = None
        """The process that ran last. It stays asyncio's running loop until another one runs,
        because setting the running loop costs a `getpid` system call."""
        self.processes: list[SimProcess] = []
        """Every process ever started, so that `end` can clean them up in order."""
        self.resources = ExitStack()
        self.trace: list[str] = []
        self.reached: set[Goal] = set()
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._sequence = 0
        self._until = 0.0

    def rng(self, purpose: str) -> Random:
        """Return an independent random number generator for one purpose."""
        return Random(f"{self.seed}/{purpose}")

    @property
    def now_ms(self) -> float:
        return self.now * 1_000

    def at(self, when: float, action: Callable[[], None]) -> None:
        """Schedule an action at a virtual time, or now if that time has passed."""
        self._sequence += 1
        now = self.now
        heappush(self._events, (when if when > now else now, self._sequence, action))

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        self.at(self.now + seconds, action)

    def note(self, text: str) -> None:
        self.trace.append(f"{self.now:10.6f} {text}")

    def reach(self, *goals: Goal) -> None:
        self.reached.update(goals)

    def run(self, until: float, is_done: Callable[[], bool] = lambda: False) -> None:
        """Run events up to `until`, or until `is_done`, which is polled every few milliseconds."""
        events = self._events
        poll_at = self.now
        self._until = until
        try:
            while events and (due_at := events[0][0]) <= until:
                if due_at >= poll_at:
                    if is_done():
                        return
                    poll_at = self.now + _POLL_SECONDS
                self.now, _, action = heappop(events)
                action()
            self.now = max(self.now, until)
        finally:
            self.last = None
            set_running_loop(None)

    def skip_to(self, when: float) -> bool:
        """Advance the clock to `when` unless an event is due first, and return whether it did."""
        events = self._events
        if when > self._until or (events and events[0][0] <= when):
            return False
        if when > self.now:
            self.now = when
        return True

    def end(self) -> None:
        """Terminate every process, so that no code runs during garbage collection."""
        self._events.clear()
        for process in self.processes:
            process.close_coroutines()
        self.processes.clear()
        self.resources.close()


class ProcessKilled(BaseException):
    """Unwinds the stack of a process that was killed in the middle of an iteration."""


class Dialler(Protocol):
    async def connect_protocol(
        self, factory: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.Protocol]: ...


class SimClock:
    """The clocks of one host. `drift` is the maximum relative error of the monotonic clock."""

    def __init__(self, world: World, name: str, drift: float) -> None:
        rng = world.rng(f"clock {name}")
        self._world = world
        self.start = rng.uniform(100.0, 100_000.0)
        """The monotonic clock's value at virtual time 0."""
        self.rate = 1.0 + rng.uniform(-drift, drift)
        self.wall_error_ms = rng.uniform(-20.0, 20.0)
        """How far the wall clock is ahead. Assign to it to step the clock."""

    def wall_ms(self) -> int:
        return int(WALL_AT_MS + self._world.now * 1_000 + self.wall_error_ms)


class Callback(Struct, eq=False):
    """A replacement for `asyncio.Handle`, which takes three times as long to create."""

    call: Callable[..., object] | None
    """None after cancellation."""
    arguments: tuple[Any, ...]
    context: Context | None
    """None selects the process's shared context."""

    def cancel(self) -> None:
        self.call, self.arguments = None, ()

    def cancelled(self) -> bool:
        return self.call is None


class SimTimer(Callback, eq=False):
    """A replacement for `asyncio.TimerHandle`. `due_at` is on the process's clock."""

    process: SimProcess
    due_at: float

    def when(self) -> float:
        return self.due_at

    def fire(self) -> None:
        if self.call is not None:
            self.process.post(self)


class SimProcess(asyncio.AbstractEventLoop):
    """The event loop of one simulated process."""

    def __init__(self, world: World, name: str, clock: SimClock, network: Dialler) -> None:
        self.world = world
        self.name = name
        self.clock = clock
        self.network = network
        self.is_alive = True
        self.is_paused = False
        self.on_error: Callable[[str], None] | None = None
        self._ready: deque[Callback] = deque()
        self._never_run: list[Callback] = []
        self._is_scheduled = False
        self._busy_until = 0.0
        self.spent = 0.0
        """The duration of the current iteration so far. Add to it to block the process."""
        self._clock_reads = 0
        self._stall: tuple[int, float] | None = None
        self._context = copy_context()
        """Shared by callbacks without a context, because copying costs more than most callbacks."""
        world.processes.append(self)

    def pause(self) -> None:
        self.world.reach(Goal.FAULT)
        self.is_paused = True

    def resume(self) -> None:
        self.is_paused = False
        self._schedule()

    async def pause_for(self, seconds: float) -> None:
        self.pause()
        await asyncio.sleep(seconds)
        self.resume()

    def kill(self) -> None:
        self.is_alive = False
        self._never_run += self._ready  # Keep their coroutines alive until `close_coroutines`.
        self._ready.clear()

    def stall_in(self, reads: int, seconds: float) -> None:
        """Stall in the middle of an iteration, at the `reads`-th clock read from now."""
        self._stall = reads, seconds

    def read_clock(self) -> float:
        """Read the monotonic clock on behalf of code that may busy-wait on it."""
        self.spent += CLOCK_READ_SECONDS
        if self._stall is not None:
            reads, seconds = self._stall
            self._stall = (reads - 1, seconds) if reads > 1 else None
            if self._stall is None:
                self.world.reach(Goal.FAULT)
                self.spent += seconds
        self._clock_reads += 1
        if self._clock_reads == _CLOCK_READS_MAX and self.on_error is not None:
            self.on_error(f"it read the clock {_CLOCK_READS_MAX} times in one iteration: busy loop")
        return self.time()

    def close_coroutines(self) -> None:
        """Close the remaining coroutines at a deterministic time, not at garbage collection.

        Their `finally` blocks run but have no effect, because the process is dead.
        """
        self.kill()
        closed: set[asyncio.Task[Any]] = set()
        while tasks := asyncio.all_tasks(self) - closed:  # A `finally` block may create tasks.
            closed |= tasks
            self._close(tasks)

    def _close(self, tasks: set[asyncio.Task[Any]]) -> None:
        for task in sorted(tasks, key=lambda task: task.get_name()):
            allow_pending_destruction(task)
            coroutine = task.get_coro()
            try:
                set_running_loop(self)
                assert isinstance(coroutine, Coroutine)
                coroutine.close()
            except BaseException:
                pass  # Cleanup code may fail in a dead process.
            finally:
                set_running_loop(None)

    def post(self, callback: Callback) -> None:
        if self.is_alive:
            self._ready.append(callback)
            if not self._is_scheduled:
                self._schedule()
        else:
            self._never_run.append(callback)

    def _schedule(self) -> None:
        if self._ready and not self._is_scheduled and self.is_alive and not self.is_paused:
            self._is_scheduled = True
            self.world.at(self._busy_until, self._activate)

    def _activate(self) -> None:
        world = self.world
        world.current = self
        if world.last is not self:
            set_running_loop(self)
            world.last = self
        try:
            self._context.run(self._run_iterations)
        finally:
            world.current = None
        self._schedule()

    def _run_iterations(self) -> None:
        """Run iterations until another event in the world is due."""
        world, ready = self.world, self._ready
        while self.is_alive and not self.is_paused:
            self.spent = ITERATION_SECONDS
            self._clock_reads = 0
            for _ in range(len(ready)):  # New callbacks belong to the next iteration.
                self._run(ready.popleft())
                if not self.is_alive:
                    break
            self._busy_until = world.now + self.spent
            self.spent = 0.0
            if not ready or not world.skip_to(self._busy_until):
                break
        self._is_scheduled = False

    def _run(self, callback: Callback) -> None:
        call, context = callback.call, callback.context
        if call is None:
            return
        try:
            if context is None:
                call(*callback.arguments)
            else:
                context.run(call, *callback.arguments)
        except SystemExit, KeyboardInterrupt:
            raise
        except BaseException as error:
            name = getattr(call, "__qualname__", type(call).__name__)
            self.call_exception_handler({"message": f"in {name}", "exception": error})

    # ------------------------------------------------------------ asyncio.AbstractEventLoop

    def time(self) -> float:
        """Return the monotonic clock, including the time spent in the current iteration."""
        clock = self.clock
        return clock.start + self.world.now * clock.rate + self.spent

    def call_soon(  # type: ignore[override]  # `Callback` does what asyncio asks of a handle
        self,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> Callback:
        handle = Callback(callback, args, context)
        self.post(handle)
        return handle

    def call_later(  # type: ignore[override]  # as above
        self,
        delay: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> SimTimer:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]  # as above
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> SimTimer:
        timer = SimTimer(callback, args, context, self, when)
        self.world.at((when - self.clock.start) / self.clock.rate, timer.fire)
        return timer

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(
        self,
        coro: Any,
        *,
        name: str | None = None,
        context: Context | None = None,
        eager_start: bool | None = None,
    ) -> asyncio.Task[Any]:
        is_eager = bool(eager_start)
        return asyncio.Task(coro, loop=self, name=name, context=context, eager_start=is_eager)

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return self.world.current is self

    def is_closed(self) -> bool:
        return not self.is_alive

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if not self.is_alive or isinstance(error, ProcessKilled):
            return
        text = f"{context.get('message')}: {type(error).__name__}: {error}"
        self.world.note(f"{self.name} unhandled: {text}")
        if self.on_error is not None:
            self.on_error(text)

    async def create_connection(  # type: ignore[override]  # of the many forms, the one in use
        self, protocol_factory: Callable[[], asyncio.Protocol], host: str, port: int
    ) -> tuple[asyncio.Transport, asyncio.Protocol]:
        return await self.network.connect_protocol(protocol_factory, host, port)


def new_process(world: World, name: str, clock: SimClock, network: Dialler) -> SimProcess:
    return SimProcess(world, name, clock, network)  # type: ignore[abstract]  # pyright: ignore[reportAbstractUsage]  # what is missing is not simulated
