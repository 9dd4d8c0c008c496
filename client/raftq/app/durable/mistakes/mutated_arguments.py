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
    function, args, kwargs = call
    arguments: dict[object, object] = dict([*enumerate(args, 1), *kwargs.items()])
    owner = cast(object, getattr(function, "__self__", None))
    if field_names(type(owner)):
        arguments["self"] = owner
    before = {place: _contents(value) for place, value in arguments.items()}

    def check() -> None:
        for place, value in arguments.items():
            if list(map(id, _contents(value))) != list(map(id, before[place])):
                attempt.warn("step_changed_argument", step=step, argument=place, advice=_ADVICE)

    return check


def _contents(argument: object) -> list[Any]:
    """Return an argument and all values nested in its containers and declared fields.

    Other objects, such as connections, may change freely. A container's type follows its items
    as a delimiter, so that moving an item to the next container changes the result.
    """
    values: list[Any] = [argument]
    for value in values:  # The list grows during the loop.
        kind = type(cast(object, value))
        if len(values) > _VALUES_MAX:  # This also ends a cycle.
            break
        if issubclass(kind, dict):
            values += [*value, *value.values(), kind]
        elif issubclass(kind, list | tuple | set | deque | bytearray):
            values += [*value, kind]
        else:
            names = field_names(kind)
            loaded = getattr(value, "__dict__", None) if names else None
            # `__dict__` is preferred, because the descriptors of an ORM would query its database.
            values += [loaded.get(name) if loaded else getattr(value, name, None) for name in names]
    return values
