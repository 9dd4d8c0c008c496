"""Shows the arguments of an App's call as JSON values, and replaces some of them.

JSON cannot express every stored value, so an argument that was not changed keeps its bytes. The
payload lists the others in `Extras.edited`, and the worker's App validates and converts them.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, TypeAlias, cast

import msgspec
from msgspec import Raw, Struct, structs

from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge
from raftq.protocol.wire.envelope import (
    HIDDEN,
    MSGPACK,
    UNREADABLE,
    Envelope,
    by_place,
    call_of,
    json_argument,
    packed,
    plain_value,
)
from raftq.protocol.wire.value_count import has_more_values

_VALUES_MAX: Final = 50_000
"""A node converts the values on its event loop."""
_Place: TypeAlias = int | str


class TaskArguments(Struct, frozen=True):
    """The arguments of a task as JSON values. Those that `secret` lists are shown as `***`.

    Unless `is_editable` is true, `args` and `kwargs` are empty: the task has finished, is not an
    App's call in the default format, or has more than 1 MiB or 50,000 values.
    """

    name: str | None
    args: list[Any]
    kwargs: dict[str, Any]
    secret: list[int | str]
    is_editable: bool


def arguments_of(payload: bytes | None) -> TaskArguments:
    if payload is None or _is_too_large(payload) or (call := call_of(payload)) is None:
        return TaskArguments(None, [], {}, [], False)
    secret = set(call.extras.secret)

    def shown(place: _Place, stored: Raw) -> object:
        return HIDDEN if place in secret else plain_value(stored)

    if call.extras.serializer == MSGPACK:
        try:
            args = [shown(*each) for each in enumerate(call.args)]
            kwargs = {key: shown(key, each) for key, each in call.kwargs.items()}
            return TaskArguments(call.name, args, kwargs, call.extras.secret, True)
        except UNREADABLE:
            pass
    return TaskArguments(call.name, [], {}, [], False)


def _is_too_large(payload: bytes) -> bool:
    return len(payload) > limits.EDITED_PAYLOAD_BYTES_MAX or has_more_values(payload, _VALUES_MAX)


def edited_payload(
    payload: bytes, args: Sequence[object] | None, kwargs: Mapping[str, object] | None
) -> bytes:
    """Return a payload with other arguments. None keeps all positional or all keyword arguments.

    Raises:
        InvalidRequest: The payload is not editable, or a value cannot be stored.
        PayloadTooLarge: The new payload is too large.
    """
    shown = arguments_of(payload)
    call = call_of(payload) if shown.is_editable else None
    if call is None:
        raise InvalidRequest(
            "the arguments of this task cannot be edited: it must be an App's call in the default "
            f"format, with at most {limits.EDITED_PAYLOAD_BYTES_MAX:,} bytes and "
            f"{_VALUES_MAX:,} values"
        )
    args, kwargs = shown.args if args is None else args, shown.kwargs if kwargs is None else kwargs
    before, stored = by_place(shown.args, shown.kwargs), by_place(call.args, call.kwargs)
    given, changed = by_place(args, kwargs), dict[_Place, Raw]()
    exact: dict[_Place, str | None] = {**call.extras.exact}
    for place, value in given.items():
        if value == HIDDEN and place not in stored:
            raise InvalidRequest(f"argument {place!r} is {HIDDEN!r}, but has no stored value")
        try:
            text = json_argument(value)[1]
            plain = msgspec.to_builtins(value, str_keys=True, enc_hook=float if text else None)
            is_same = place in stored and (plain == HIDDEN or _is_same(plain, before[place]))
            if text or not is_same:
                changed[place] = Raw(msgspec.msgpack.encode(plain))
                exact[place] = text
        except UNREADABLE as error:
            raise InvalidRequest(f"argument {place!r} cannot be stored: {error}") from None
    secret, edited = set(call.extras.secret), {*call.extras.edited, *changed}
    if secret - given.keys():  # A secret may have moved, for example from a position to a keyword.
        secret.update(changed)
    extras = structs.replace(
        call.extras,
        secret=[place for place in given if place in secret],
        edited=[place for place in given if place in edited],
        exact={place: text for place in given if (text := exact.get(place))},
        classes={
            place: name
            for place, name in call.extras.classes.items()
            if place in given and place not in changed
        },
    )
    stored |= changed
    positional, named = [stored[at] for at in range(len(args))], {x: stored[x] for x in kwargs}
    result = packed(Envelope(call.version, call.name, positional, named, extras))
    if len(result) > limits.EDITED_PAYLOAD_BYTES_MAX:
        raise PayloadTooLarge(
            f"the edited call has {len(result)} bytes; the limit is "
            f"{limits.EDITED_PAYLOAD_BYTES_MAX}",
            bytes_max=limits.EDITED_PAYLOAD_BYTES_MAX,
        )
    return result


def _is_same(new: object, old: object) -> bool:
    """Compare JSON values. As in JSON, 1 equals 1.0, but not true."""
    if isinstance(new, dict) and isinstance(old, dict):
        left, right = cast("dict[str, object]", new), cast("dict[str, object]", old)
        return left.keys() == right.keys() and all(_is_same(left[x], right[x]) for x in left)
    if isinstance(new, list | tuple) and isinstance(old, list):
        items, others = cast("Sequence[object]", new), cast("list[object]", old)
        return len(items) == len(others) and all(map(_is_same, items, others))
    return isinstance(new, bool) == isinstance(old, bool) and new == old
