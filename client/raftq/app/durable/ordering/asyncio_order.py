"""Wraps `asyncio.wait` and `asyncio.as_completed`, whose sets are ordered by memory addresses.

In a durable task's function they follow the order of their arguments, which a replay repeats.
Everywhere else, which includes the functions of steps, they only call the originals.
This is a patch because tasks call the two functions directly, and asyncio has no hook for them.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from functools import cache, wraps
from typing import Any, Final, Self

from raftq.app.durable.ordering.turns import Turns
from raftq.app.jobs.run_control import current_run


@cache
def install() -> None:
    """Replace `asyncio.wait` and `asyncio.as_completed`. `cache` makes this happen only once."""
    # `Any` lets the type checker accept an assignment to a module's functions.
    wrappers: Any = _with_ordered_sets(asyncio.wait), _with_ordered_results(asyncio.as_completed)
    asyncio.wait, asyncio.as_completed = wrappers


def _with_ordered_sets(wait: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `asyncio.wait`, so that its two sets iterate in the order of its argument.

    In a durable task, `for subtask in done:` then has the same order in every replay. In a step or
    any other code, where there are no `Turns`, the wrapper only calls the original.
    """

    @wraps(wait)
    async def ordered_wait(fs: Any, **options: Any) -> Any:
        is_iterator = hasattr(fs, "__next__")
        futures: Any = list(fs) if is_iterator else fs  # It is iterated twice.
        if options.get("timeout") is not None:
            _suppress_warning_if_polling()
        done, pending = await wait(futures, **options)
        turns = _turns_outside_steps()  # An `@app.task` may have become durable during the wait.
        if turns is None:
            return done, pending
        _track_wait_for_warnings(turns, done, pending, options.get("return_when"))
        turns.raise_if_spinning(done)
        return _ordered_like_argument(turns, futures, done, pending)

    return ordered_wait


def _suppress_warning_if_polling() -> None:
    """Do not warn about the previous wait's timeout, because a task that waits again is polling."""
    if (turns := _turns_outside_steps()) is not None:
        turns.suppress_timeout_warning()


def _ordered_like_argument(
    turns: Turns, argument: Iterable[Any], done: set[Any], pending: set[Any]
) -> tuple[set[Any], set[Any]]:
    """Return `done` and `pending` as sets that iterate in the order of the argument of `wait`.

    The task may have removed futures from that collection during the wait. Those come last.
    """
    listed = turns.in_repeatable_order(argument)
    all_futures = turns.in_repeatable_order(done | pending)
    ordered = dict.fromkeys(listed + all_futures)  # This keeps the first occurrence of each.
    ordered_done = _OrderedSet(future for future in ordered if future in done)
    ordered_pending = _OrderedSet(future for future in ordered if future in pending)
    return ordered_done, ordered_pending


def _track_wait_for_warnings(
    turns: Turns, done: set[Any], pending: set[Any], return_when: object
) -> None:
    """Remember how an `asyncio.wait` has ended, so that two likely mistakes can be warned about.

    After a timeout, a step that was too late may be in time in a replay. After a first result, the
    task may have raced a step against a durable sleep, which cannot win.
    """
    wants_all = return_when in (None, asyncio.ALL_COMPLETED)
    has_timed_out = bool(pending) and (wants_all or not done)
    if has_timed_out:
        turns.on_asyncio_wait_timeout()
    elif return_when == asyncio.FIRST_COMPLETED:
        turns.on_asyncio_wait_first_result(pending)


def _with_ordered_results(as_completed: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `asyncio.as_completed`.

    In a durable task, it yields the finished futures in the order of its argument, and then the
    others as they finish. In a step or any other code, it only calls the original.
    """

    @wraps(as_completed)
    def ordered_as_completed(fs: Any, **options: Any) -> Any:
        if (turns := _turns_outside_steps()) is None or hasattr(fs, "__await__"):
            return as_completed(fs, **options)  # asyncio raises for a single awaitable.
        distinct = dict.fromkeys(turns.in_repeatable_order(fs))
        futures = [asyncio.ensure_future(awaitable) for awaitable in distinct]
        pending = [future for future in futures if not future.done()]
        # `_Completions` takes one item from each iterator. If a and b are done and c and d are not,
        # it gets [iterator of a, iterator of b, iterator of c and d, that same iterator again].
        finished_iterators = [as_completed([future]) for future in futures if future.done()]
        pending_iterators = [as_completed(pending, **options)] * len(pending)
        return _Completions(finished_iterators + pending_iterators)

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
        return self._ranks.get(member, len(self._ranks))

    def pop(self) -> Any:
        member = next(iter(self), None)
        self.remove(member)  # This raises KeyError if the set is empty, as `set.pop` does.
        return member


class _Completions:
    """The result of the wrapped `as_completed`, which supports both `for` and `async for`.

    Args:
        iterator_for_each_future: For each future to yield, the iterator of the original
            `as_completed` that supplies it. A finished future has its own, to fix its place.
    """

    def __init__(self, iterator_for_each_future: Iterable[Any]) -> None:
        self._iterator_for_each_future: Final = iter(iterator_for_each_future)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        """Return an awaitable for the next result, from the iterator that is assigned to it."""
        original_iterator = next(self._iterator_for_each_future)  # This raises after the last one.
        return next(original_iterator)

    __aiter__ = __iter__

    async def __anext__(self) -> Any:
        """Wait for the next future to finish, through the iterator that is assigned to it."""
        original_iterator = next(self._iterator_for_each_future, None)
        if original_iterator is None:
            raise StopAsyncIteration
        return await anext(original_iterator)
