"""Gives each attempt its own context variables, so that it cannot change those of the next one.

They also show for which attempt a thread works, so that its stack can be sampled.
"""

import decimal
from collections.abc import Callable
from contextvars import Context, copy_context
from threading import get_ident
from typing import Final, TypeVar

R = TypeVar("R")
thread_contexts: Final[dict[int, Context]] = {}
"""By thread id, the variables of the threads that run the code of tasks."""


def isolated_context(base: Context | None = None) -> Context:
    """Return a copy of `base`, or of the current context, with a decimal context of its own.

    A plain copy would share the decimal context, which `getcontext().prec = 3` changes in place.
    """
    context = copy_context() if base is None else base.copy()
    if context:  # An empty one gets a new decimal context on first use.
        context.run(_copy_decimal_context)
    return context


def _copy_decimal_context() -> None:
    decimal.setcontext(decimal.getcontext().copy())


def run_in_context(context: Context, function: Callable[..., R], *args: object) -> R:
    """Like `Context.run`, but other threads can see for which attempt this one works."""
    return context.run(call_attributed, context, function, *args)


def call_attributed(context: Context, function: Callable[..., R], *args: object) -> R:
    """Call a function, and meanwhile publish this thread's context for the stack sampler."""
    thread_id = get_ident()
    thread_contexts[thread_id] = context
    try:
        return function(*args)
    finally:
        del thread_contexts[thread_id]
