"""Wraps `asyncio.wait` and `asyncio.as_completed`, whose sets are ordered by memory addresses.

In the body of a durable task they follow the order of their arguments, so that a replay repeats it.
Everywhere else, which includes the functions of steps, they only call the originals.
This is a patch because tasks call the two functions directly, and asyncio has no hook for them.
"""

import asyncio
from collections.abc import Iterable, Iterator
from functools import cache, wraps
from typing import Any, Final, Self

from raftq.app.durable.turns import Turns
from raftq.app.jobs.run_control import current_run


@cache
def install() -> None:
    """Replace the two functions. Only a process that runs an async operation calls this."""
    wait, as_completed = asyncio.wait, asyncio.as_completed

    @wraps(wait)
    async def ordered_wait(fs: Any, **options: Any) -> Any:
        """Call `asyncio.wait`. In a task's body, note a timeout and return ordered sets."""
        is_iterator = hasattr(fs, "__next__")
        futures: Any = list(fs) if is_iterator else fs  # It is iterated twice.
        if options.get("timeout") is not None and (turns := _turns_of_body()):
            turns.has_timed_out = False  # The task polls, so its last timeout needs no warning.
        done, pending = await wait(futures, **options)
        # Check again: an `@app.task` becomes durable with its first step, possibly during the wait.
        if (turns := _turns_of_body()) is None:
            return done, pending
        wants_all = options.get("return_when") in (None, asyncio.ALL_COMPLETED)
        has_timed_out = bool(pending) and (wants_all or not done)
        run: Any = current_run.get()
        if has_timed_out:
            turns.has_timed_out = True  # `Turns` may warn that the timeout is not recorded.
            if run._journal.repair is not None:
                run._journal.repair.has_timed_out = True
        elif options.get("return_when") == asyncio.FIRST_COMPLETED:
            run._journal.calls.sleeps.note_losers(pending)
        turns.raise_if_spinning(done)
        # Follow the order of the arguments. Any future that is not among them comes last.
        ordered = dict.fromkeys(turns.in_order(futures) + turns.in_order(done | pending))
        ordered_done = _OrderedSet(future for future in ordered if future in done)
        ordered_pending = _OrderedSet(future for future in ordered if future in pending)
        return ordered_done, ordered_pending

    @wraps(as_completed)
    def ordered_as_completed(fs: Any, **options: Any) -> Any:
        """Yield the finished futures in the order of `fs`, and then the others as they finish."""
        if (turns := _turns_of_body()) is None or hasattr(fs, "__await__"):
            return as_completed(fs, **options)  # asyncio raises for a single awaitable.
        futures = [asyncio.ensure_future(work) for work in dict.fromkeys(turns.in_order(fs))]
        pending = [future for future in futures if not future.done()]
        sources = [as_completed([future]) for future in futures if future.done()]
        sources += [as_completed(pending, **options)] * len(pending)  # One `next` for each entry.
        return _Completions(sources)

    wrappers: Any = ordered_wait, ordered_as_completed
    asyncio.wait, asyncio.as_completed = wrappers


def _turns_of_body() -> Turns | None:
    return getattr(current_run.get(), "_turns_of_body", None)


class _OrderedSet(set[Any]):
    """Iterates over its original members first, in their order."""

    def __init__(self, members: Iterable[Any] = ()) -> None:
        self._ranks: Final = {member: rank for rank, member in enumerate(members)}
        super().__init__(self._ranks)

    def __iter__(self) -> Iterator[Any]:
        return iter(sorted(super().__iter__(), key=lambda x: self._ranks.get(x, len(self._ranks))))

    def pop(self) -> Any:
        self.remove(member := next(iter(self), None))
        return member


class _Completions:
    """Takes one item from each iterator in turn. They also support async iteration."""

    def __init__(self, sources: Iterable[Any]) -> None:
        self._sources: Final = iter(sources)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        return next(next(self._sources))

    __aiter__ = __iter__

    async def __anext__(self) -> Any:
        if (source := next(self._sources, None)) is None:
            raise StopAsyncIteration
        return await anext(source)
