"""Wraps `asyncio.wait` and `asyncio.as_completed`, whose sets are ordered by memory addresses.

In a durable task's function they follow the order of their arguments, which a replay repeats.
Everywhere else, which includes the functions of steps, they only call the originals.
This is a patch because tasks call the two functions directly, and asyncio has no hook for them.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import cache, wraps
from typing import Any, Final, Self

from raftq.app.durable.ordering.subtask_order import SubtaskOrder
from raftq.app.durable.ordering.turns import Turns
from raftq.app.jobs.run_control import current_run


@cache
def install() -> None:
    """Replace `asyncio.wait` and `asyncio.as_completed`. `cache` makes this happen only once."""
    # `Any` lets the type checker accept an assignment to a module's functions.
    wrappers: Any = _wrap_wait(asyncio.wait), _wrap_as_completed(asyncio.as_completed)
    asyncio.wait, asyncio.as_completed = wrappers


def _wrap_wait(wait: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `asyncio.wait`, so that `for subtask in done:` has the same order in every replay.

    In a durable task, the wrapper also collects what the warnings about timeouts and races need,
    and ends a loop that keeps waiting while the run is ending. In a step or any other code, it
    returns the result of the original unchanged.
    """

    @wraps(wait)
    async def ordered_wait(fs: Any, **options: Any) -> Any:
        is_iterator = hasattr(fs, "__next__")
        futures: Any = list(fs) if is_iterator else fs  # The argument is iterated twice.
        if options.get("timeout") is not None and (turns := _turns_outside_steps()) is not None:
            # A task that waits with a timeout again is polling. Its last timeout was no deadline,
            # so a step that has missed that timeout needs no warning.
            turns.asyncio_waits.clear_last_timeout()
        done, pending = await wait(futures, **options)
        turns = _turns_outside_steps()
        if turns is None:  # This is a step, or no durable task at all.
            return done, pending
        turns.asyncio_waits.remember_result_for_warnings(done, pending, options.get("return_when"))
        turns.asyncio_waits.raise_if_looping_after_run_stopped(done)
        return _ordered_like_argument(turns.subtask_order, futures, done, pending)

    return ordered_wait


def _ordered_like_argument(
    subtask_order: SubtaskOrder, argument: Iterable[Any], done: set[Any], pending: set[Any]
) -> tuple[set[Any], set[Any]]:
    """Return `done` and `pending` as sets that iterate in the order of `asyncio.wait`'s argument.

    The task may have removed futures from the argument during the wait. Those futures come last.
    """
    still_in_argument = subtask_order.sort_if_set(argument)
    all_futures = subtask_order.sort_if_set(done | pending)
    ordered = dict.fromkeys(still_in_argument + all_futures)  # The first occurrence of each counts.
    ordered_done = _OrderedSet(future for future in ordered if future in done)
    ordered_pending = _OrderedSet(future for future in ordered if future in pending)
    return ordered_done, ordered_pending


def _wrap_as_completed(as_completed: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `asyncio.as_completed`, so that it yields in the same order in every replay.

    The original yields the futures that have already finished in the order of their memory
    addresses. In a durable task, the wrapper yields them in the order of the argument instead, and
    sorts an argument that is a set. In a step or any other code, it only calls the original.
    """

    @wraps(as_completed)
    def ordered_as_completed(fs: Any, **options: Any) -> Any:
        turns = _turns_outside_steps()
        if turns is None:  # This is a step, or no durable task at all.
            return as_completed(fs, **options)
        if hasattr(fs, "__await__"):
            return as_completed(fs, **options)  # The original rejects a single awaitable.
        distinct_awaitables = dict.fromkeys(turns.subtask_order.sort_if_set(fs))
        futures = [asyncio.ensure_future(awaitable) for awaitable in distinct_awaitables]
        pending = [future for future in futures if not future.done()]
        return _Completions(
            # The original cannot reorder a finished future that it receives alone.
            finished_iterators=[as_completed([future]) for future in futures if future.done()],
            pending_iterator=as_completed(pending, **options),
            pending_count=len(pending),
        )

    return ordered_as_completed


def _turns_outside_steps() -> Turns | None:
    """Return the current run's `Turns`, or None inside a step or outside of a durable task."""
    return getattr(current_run.get(), "_turns_outside_steps", None)


class _OrderedSet(set[Any]):
    """A set that iterates over its initial members in their order, and then over any others."""

    def __init__(self, members: Iterable[Any] = ()) -> None:
        self._ranks: Final = {member: rank for rank, member in enumerate(members)}
        super().__init__(self._ranks)

    def __iter__(self) -> Iterator[Any]:
        return iter(sorted(super().__iter__(), key=self._rank))

    def _rank(self, member: Any) -> int:
        """Return a member's sort key. Members that were added later follow the initial ones."""
        return self._ranks.get(member, len(self._ranks))

    def pop(self) -> Any:
        member = next(iter(self), None)
        self.remove(member)  # This raises KeyError if the set is empty, as `set.pop` does.
        return member


class _Completions:
    """The result of the wrapped `as_completed`, which supports both `for` and `async for`.

    Args:
        finished_iterators: For each future that had already finished, in the order in which to
            yield them, the original `as_completed` of only that future.
        pending_iterator: The original `as_completed` of all other futures.
        pending_count: How many futures `pending_iterator` has.
    """

    def __init__(
        self, *, finished_iterators: Iterable[Any], pending_iterator: Any, pending_count: int
    ) -> None:
        self._finished_iterators: Final = deque(finished_iterators)
        self._pending_iterator: Final = pending_iterator
        self._pending_count_left = pending_count

    def __iter__(self) -> Self:
        return self

    __aiter__ = __iter__

    def __next__(self) -> Any:
        """Return an awaitable for the next result. Futures that had already finished come first."""
        if self._finished_iterators:  # Each of these yields exactly one finished future's result.
            return next(self._finished_iterators.popleft())
        if self._pending_count_left == 0:
            raise StopIteration
        self._pending_count_left -= 1
        return next(self._pending_iterator)

    async def __anext__(self) -> Any:
        """Return the next future once it is done. Futures that had already finished come first."""
        if self._finished_iterators:  # Each of these yields exactly one finished future.
            return await anext(self._finished_iterators.popleft())
        if self._pending_count_left == 0:
            raise StopAsyncIteration
        self._pending_count_left -= 1
        return await anext(self._pending_iterator)
