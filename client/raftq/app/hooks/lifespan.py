"""Keep the hooks' `working` contexts open while a process runs tasks."""

import asyncio
from collections.abc import AsyncGenerator, Generator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from contextvars import copy_context
from functools import partial

from raftq.app.hooks import Hook


@asynccontextmanager
async def open_in_worker(
    hooks: Sequence[Hook], loop: asyncio.AbstractEventLoop
) -> AsyncGenerator[None]:
    """Enter the hooks' contexts in a worker. `loop` runs its async tasks on another thread."""
    # A slow hook must not stall this loop's heartbeats. The hooks have a thread of their own,
    # because resources such as an SQLite connection must be closed by the thread that opened them.
    thread = ThreadPoolExecutor(1, "raftq-working")
    in_thread = partial(asyncio.get_running_loop().run_in_executor, thread)
    async with AsyncExitStack() as stack:
        stack.callback(thread.shutdown, wait=False)
        for hook in hooks:
            context = hook.working("worker")
            if isinstance(context, AbstractContextManager):
                # A context variable can only be reset in the context in which it was set.
                run = copy_context().run
                await in_thread(partial(run, context.__enter__))
                leave = partial(context.__exit__, None, None, None)
                stack.push_async_callback(in_thread, partial(run, leave))
            else:
                await stack.enter_async_context(_held(context, loop))
        yield


@contextmanager
def open_in_child(hooks: Sequence[Hook]) -> Generator[None]:
    """Enter the hooks' synchronous contexts in a child process, which has no event loop."""
    with ExitStack() as stack:
        for hook in hooks:
            context = hook.working("child")
            if isinstance(context, AbstractContextManager):
                stack.enter_context(context)
        yield


@asynccontextmanager
async def _held(
    context: AbstractAsyncContextManager[object], loop: asyncio.AbstractEventLoop
) -> AsyncGenerator[None]:
    """Hold a context open on another loop. Some require one task to both enter and exit them."""
    entered: Future[None] = Future()
    end = asyncio.Event()

    async def hold() -> None:
        async with context:
            entered.set_result(None)
            await end.wait()

    holding = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(hold(), loop))
    await asyncio.wait([asyncio.wrap_future(entered), holding], return_when=asyncio.FIRST_COMPLETED)
    try:
        if not holding.done():
            yield
    finally:
        loop.call_soon_threadsafe(end.set)
        await holding
