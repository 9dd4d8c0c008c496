"""Notices a step that changes its argument. A replay skips the step, and so loses the change."""

from collections import deque
from collections.abc import Callable
from typing import Any, Final, cast

from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.jobs.helper_calls import Call
from raftq.app.serialization.annotations import field_names

_ADVICE: Final = "a replay does not repeat this change; return the new value from the step instead"
_VALUES_MAX: Final = 10_000


def watch(attempt: DurableAttempt, step: str, call: Call) -> Callable[[], None]:
    """Remember what a step's arguments contain, and return a check that warns of any change."""
    arguments = _arguments_by_label(call)
    contents_before = {label: _flattened_contents(value) for label, value in arguments.items()}

    def warn_if_changed() -> None:
        for label, value in arguments.items():
            if not _are_same_objects(_flattened_contents(value), contents_before[label]):
                attempt.warn("step_changed_argument", step=step, argument=label, advice=_ADVICE)

    return warn_if_changed


def _arguments_by_label(call: Call) -> dict[object, object]:
    """Return a call's arguments by their label in a warning: a keyword, or a position from 1."""
    function, args, kwargs = call
    arguments: dict[object, object] = dict([*enumerate(args, 1), *kwargs.items()])
    bound_self = cast(object, getattr(function, "__self__", None))
    is_method_of_model = bool(field_names(type(bound_self)))  # For example, of a dataclass.
    if is_method_of_model:
        arguments["self"] = bound_self
    return arguments


def _are_same_objects(first: list[Any], second: list[Any]) -> bool:
    """Compare two lists by the identity of their items, which runs no `__eq__` of the user's."""
    return list(map(id, first)) == list(map(id, second))


def _flattened_contents(argument: object) -> list[Any]:
    """Return a flat list of an argument and all values in its containers and declared fields.

    Other objects, such as connections, are not searched, so they may change freely. Each
    container's items are followed by its type, so that `[[1], []]` differs from `[[], [1]]`.
    """
    values: list[Any] = [argument]
    for value in values:  # The list grows during the loop.
        if len(values) > _VALUES_MAX:  # This also ends the loop if a container contains itself.
            break
        value_type = type(cast(object, value))
        if issubclass(value_type, dict):
            values += [*value, *value.values(), value_type]
        elif issubclass(value_type, list | tuple | set | deque | bytearray):
            values += [*value, value_type]
        else:
            values += _field_values(value, field_names(value_type))
    return values


def _field_values(model: object, names: list[str]) -> list[Any]:
    """Return the values of the named fields, with None for each one that is not set."""
    if not names:
        return []
    # `__dict__` is preferred, because the descriptors of an ORM would query its database.
    if attributes := getattr(model, "__dict__", None):
        return [attributes.get(name) for name in names]
    return [getattr(model, name, None) for name in names]
