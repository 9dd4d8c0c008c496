"""Shows the arguments of an App's call as JSON values, and replaces some of them.

JSON cannot express every stored value, so an argument that was not changed keeps its bytes. The
payload lists the others in `Extras.edited`, and the worker's App validates and converts them.
A stored value also has *marks*, which record an object's class and which of its fields are unset.
JSON does not show them, so they are copied to the parts of an argument that were not changed.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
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
    plain_key,
    plain_value,
    why_arguments_hidden,
)
from raftq.protocol.wire.marks import (
    ARRAY_HEADERS,
    MAP_HEADER_BYTES,
    class_tag,
    is_unset_key,
    join_array,
    join_map,
    marked_argument,
    may_have_marks,
    split_array,
    split_map,
    untag,
)
from raftq.protocol.wire.value_count import has_more_values

_VALUES_MAX: Final = 50_000
"""A node converts the values on its event loop."""
_Place: TypeAlias = int | str
_sorted_json: Final = msgspec.json.Encoder(order="sorted").encode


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


class Replacement(Struct, frozen=True):
    """An argument that was replaced instead of edited. Every field in it counts as set."""

    value: object


def arguments_of(payload: bytes | None) -> TaskArguments:
    if payload is None or _is_too_large(payload) or (call := call_of(payload)) is None:
        return TaskArguments(None, [], {}, [], False)
    secret = set(call.extras.secret)

    def shown(place: _Place, stored: Raw) -> object:
        return HIDDEN if place in secret else plain_value(stored)

    if call.extras.serializer == MSGPACK:
        try:
            args = [shown(*pair) for pair in enumerate(call.args)]
            kwargs = {key: shown(key, value) for key, value in call.kwargs.items()}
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
        if (why := why_arguments_hidden(payload)) is not None:
            raise InvalidRequest(f"the arguments of this task cannot be edited: the call is {why}")
        raise InvalidRequest(
            "the arguments of this task cannot be edited: it must be an App's call in the default "
            f"format, with at most {limits.EDITED_PAYLOAD_BYTES_MAX:,} bytes and "
            f"{_VALUES_MAX:,} values"
        )
    args = shown.args if args is None else args
    kwargs = shown.kwargs if kwargs is None else kwargs
    before, stored = by_place(shown.args, shown.kwargs), by_place(call.args, call.kwargs)
    given = by_place(args, kwargs)
    changed: dict[_Place, Raw] = {}
    exact: dict[_Place, str | None] = {**call.extras.exact}
    marked = {**call.extras.marked}
    for place, edit in given.items():
        value, is_replaced = (edit.value, True) if isinstance(edit, Replacement) else (edit, False)
        if value == HIDDEN and place not in stored:
            raise InvalidRequest(f"argument {place!r} is {HIDDEN!r}, but has no stored value")
        try:
            _, exact_text = json_argument(value)
            plain = msgspec.to_builtins(
                value, str_keys=True, enc_hook=float if exact_text else None
            )
            old = marked_argument(call.extras, place, bytes(stored.get(place, b"")))
            # A secret is never shown, so its new value is not an edited copy.
            has_marks = may_have_marks(old) and place not in call.extras.secret
            is_same = place in stored and _is_same(plain, before[place])
            is_changed = exact_text or not is_same or (is_replaced and has_marks)
            if is_changed and plain != HIDDEN:
                changed[place] = Raw(msgspec.msgpack.encode(plain))
                exact[place] = exact_text
                marked.pop(place, None)
                if has_marks:
                    marked[place], _ = _with_marks(plain, old, plain_value(old), is_replaced)
        except UNREADABLE as error:
            raise InvalidRequest(f"argument {place!r} cannot be stored: {error}") from None
    secret, edited = set(call.extras.secret), {*call.extras.json_places, *changed}
    if secret - given.keys():  # A secret may have moved, for example from a position to a keyword.
        secret.update(changed)
    extras = structs.replace(
        call.extras,
        secret=[place for place in given if place in secret],
        edited=[place for place in given if place in edited],
        exact={place: text for place in given if (text := exact.get(place))},
        marked={place: copy for place, copy in marked.items() if place in given},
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


def _with_marks(new: Any, old: bytes, old_json: Any, is_replaced: bool) -> tuple[bytes, bool]:
    """Encode the JSON value `new` with the marks of `old`. Also return whether they are equal.

    `old` is the stored value, and `old_json` its JSON form. A `User(id=1)` that is edited to
    `{"id": 2}` stays a `User`, but with other keys it becomes a plain map. An unset field stays
    unset while it keeps its value, unless the whole argument `is_replaced` instead of edited.
    """
    class_name, inner = untag(old)
    if class_name is not None:
        encoded, is_same = _with_marks(new, inner, old_json, is_replaced)
        if not is_same and _keys(new) != _keys(old_json):
            return encoded, False
        return msgspec.msgpack.encode(class_tag(class_name, encoded)), is_same
    if isinstance(new, dict) and inner[0] in MAP_HEADER_BYTES:
        return _map_with_marks(cast("dict[str, object]", new), inner, old_json, is_replaced)
    if isinstance(new, list | tuple) and inner[0] in ARRAY_HEADERS:
        return _array_with_marks(cast("Sequence[object]", new), inner, old_json, is_replaced)
    is_same = _is_same(cast(object, new), old_json)
    return (old if is_same else msgspec.msgpack.encode(new)), is_same


def _keys(value: object) -> set[str] | None:
    return {*cast("dict[str, object]", value)} if isinstance(value, dict) else None


def _map_with_marks(
    new: Mapping[str, object], old: bytes, old_json: Mapping[str, object], is_replaced: bool
) -> tuple[bytes, bool]:
    """Do `_with_marks` for a map: each value gets the marks of the old one with the same key."""
    old_pairs = {plain_key(key): (key, encoded) for key, encoded in split_map(old)}
    pairs: list[tuple[bytes, bytes]] = []
    is_same = new.keys() == old_pairs.keys()
    for name, value in new.items():
        if name not in old_pairs:
            pairs.append((msgspec.msgpack.encode(name), msgspec.msgpack.encode(value)))
            continue
        key, part = old_pairs[name]
        part, is_same_part = _with_marks(value, part, old_json[name], is_replaced)
        if is_unset_key(key) and (is_replaced or not is_same_part):
            key = msgspec.msgpack.encode(name)  # A plain key means that the field is now set.
        pairs.append((key, part))
        is_same &= is_same_part
    return join_map(pairs), is_same


def _array_with_marks(
    new: Sequence[object], old: bytes, old_json: Sequence[object], is_replaced: bool
) -> tuple[bytes, bool]:
    """Do `_with_marks` for an array: each item gets the marks of the item that it came from."""
    old_items = split_array(old)
    parts: list[bytes] = []
    is_same = len(new) == len(old_items)
    for position, origin in enumerate(_origins(new, old_items, old_json)):
        if origin is None:
            part, is_same_item = msgspec.msgpack.encode(new[position]), False
        else:
            part, is_same_item = _with_marks(
                new[position], old_items[origin], old_json[origin], is_replaced
            )
        parts.append(part)
        is_same = is_same and is_same_item and origin == position
    return join_array(parts), is_same


def _origins(
    new: Sequence[object], old_items: Sequence[bytes], old_json: Sequence[object]
) -> Iterator[int | None]:
    """Yield the old position of each item of an edited array, or None if it is unknown."""
    old_texts = [_sorted_json(item) for item in old_json]
    # This is {JSON text: {stored bytes: position}}: equal JSON can have different marks.
    positions_by_text: defaultdict[bytes, dict[bytes, int]] = defaultdict(dict)
    for position, text in enumerate(old_texts):
        positions_by_text[text][old_items[position]] = position
    has_same_length = len(new) == len(old_items)
    for position, text in enumerate(map(_sorted_json, new)):
        lookalikes = positions_by_text[text].values()
        if has_same_length and (text == old_texts[position] or not lookalikes):
            yield position  # It is unchanged, or was edited in place.
        elif len(lookalikes) == 1:
            yield from lookalikes  # It has moved.
        else:
            yield None  # It is new, or looks like several old items with different marks.


def _is_same(new: object, old: object) -> bool:
    """Compare JSON values. As in JSON, 1 equals 1.0, but not true."""
    if isinstance(new, dict) and isinstance(old, dict):
        left, right = cast("dict[str, object]", new), cast("dict[str, object]", old)
        return left.keys() == right.keys() and all(_is_same(left[x], right[x]) for x in left)
    if isinstance(new, list | tuple) and isinstance(old, list):
        items, others = cast("Sequence[object]", new), cast("list[object]", old)
        return len(items) == len(others) and all(map(_is_same, items, others, strict=False))
    return isinstance(new, bool) == isinstance(old, bool) and new == old
