"""Gives each attempt its own context variables, so that it cannot change those of the next one."""

import decimal
from contextvars import Context, copy_context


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
