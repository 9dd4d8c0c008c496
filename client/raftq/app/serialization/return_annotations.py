"""Finds the return annotation of a step's function, which is the type of its value."""

import inspect
from collections.abc import Awaitable, Coroutine
from functools import lru_cache, partial
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final, cast, get_args, get_origin, get_type_hints

from raftq.app.serialization.annotations import CLASSES_CACHED_MAX, signature_of


def return_annotation(function: Any) -> Any:
    """Evaluate only the return annotation, because the arguments of a step are never stored."""
    while isinstance(function, partial) or hasattr(function, "__wrapped__"):
        is_partial = isinstance(function, partial)
        wrapper = cast(Any, function)
        function = wrapper.func if is_partial else inspect.unwrap(wrapper)
    if isinstance(function, type):
        return function
    if type(function) is not FunctionType and not inspect.isroutine(function):
        function = function.__call__
    function = function.__func__ if type(function) is MethodType else function
    # A cached local function would keep its variables alive, and is rarely used again.
    is_global = type(function) is FunctionType and "<locals>" not in function.__qualname__
    return _cached_annotation(function) if is_global else _evaluated_annotation(function)


def _evaluated_annotation(function: Any) -> Any:
    """Return a function's awaited return type, without evaluating its parameters' annotations."""
    try:
        annotation = getattr(function, "__annotations__", {}).get("return", Any)
    except NameError:  # This evaluates the parameters' annotations too.
        annotation = signature_of(function).return_annotation
    if annotation is inspect.Signature.empty:
        return Any
    if not isinstance(annotation, type) and annotation is not Any:
        # Resolve strings, as in `list["Order"]`, on a stand-in that has no other annotations.
        holder = SimpleNamespace(__annotations__={"return": annotation})
        names = getattr(function, "__globals__", {})
        annotation = get_type_hints(holder, names, include_extras=True)["return"]
    if get_origin(annotation) in (Awaitable, Coroutine):
        return get_args(annotation)[-1]
    return annotation


_cached_annotation: Final = lru_cache(CLASSES_CACHED_MAX)(_evaluated_annotation)
