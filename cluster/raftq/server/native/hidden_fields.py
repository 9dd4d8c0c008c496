"""Hides newer fields from an older client, and keeps that client from erasing them."""

from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any, Final, TypeVar, cast, get_args

from msgspec import Struct, structs

from raftq.core.machine import Machine
from raftq.protocol.added_fields import ADDED_FIELDS, AddedField
from raftq.protocol.calls import Call
from raftq.protocol.commands import SetLimit, SetQuota, SetSchedule
from raftq.protocol.topics import Bind

T = TypeVar("T")
_REPLACING_CALLS: Final = frozenset({SetSchedule, Bind, SetLimit, SetQuota})
"""Each replaces a stored value as a whole, and has a case in `_stored_call`."""


class HiddenFields:
    """The fields that a client does not know."""

    def __init__(self, fields: Iterable[AddedField]) -> None:
        self._fields = tuple(fields)
        self._structs = frozenset[type](field.struct for field in self._fields)
        self._holders: dict[type, list[str]] = {}

    def omit(self, value: T) -> T:
        """Return a reply, or a part of one, in which these fields have their defaults."""
        if type(value) is list:
            return cast(T, [self.omit(item) for item in cast("list[object]", value)])
        if not isinstance(value, Struct):
            return value
        changes: dict[str, object] = {}
        if type(value) in self._structs:
            changes = {x.name: x.default for x in self._fields if x.is_set_in(value)}
        for name in self._holders_of(type(value)):
            part = getattr(value, name)
            if (visible := self.omit(part)) is not part:
                changes.setdefault(name, visible)
        return structs.replace(value, **changes) if changes else value

    def may_be_erased_by(self, call: Call) -> bool:
        return type(call) in _REPLACING_CALLS and bool(self._holders_of(type(call)))

    def restore(self, call: Call, machine: Machine) -> Call:
        """Return a call with the values that these fields have in what it replaces."""
        return cast(Call, self._merged(call, _stored_call(call, machine)))

    def _merged(self, new: Any, stored: Any) -> Any:
        if stored is None or self.omit(stored) is stored:
            return new
        kind = cast("type[Struct]", type(stored))
        new = kind() if new is None else new
        changes = {
            name: self._merged(getattr(new, name), getattr(stored, name))
            for name in self._holders_of(kind)
        }
        for field in self._fields:
            if field.is_set_in(stored) and not field.is_set_in(new):
                changes[field.name] = getattr(stored, field.name)
        return structs.replace(new, **changes)

    def _holders_of(self, kind: type[Struct]) -> list[str]:
        """Return the fields of a struct whose values may contain a hidden field."""
        if kind not in self._holders:
            self._holders[kind] = [
                field.name
                for field in structs.fields(kind)
                if any(x in self._structs or self._holders_of(x) for x in _structs_in(field.type))
            ]
        return self._holders[kind]


@cache
def hidden_fields(known_count: int) -> HiddenFields | None:
    """Return the fields after the first `known_count`, or None if there are none."""
    fields = ADDED_FIELDS[known_count:]
    return HiddenFields(fields) if fields else None


def _structs_in(annotation: object) -> Iterator[type[Struct]]:
    for argument in get_args(annotation):
        yield from _structs_in(argument)
    if isinstance(annotation, type) and issubclass(annotation, Struct):
        yield annotation


def _stored_call(call: Call, machine: Machine) -> Call | None:
    """Return a call that would store the value which `call` replaces, if there is one."""
    match call:
        case SetSchedule(name=name):
            entry = machine.schedules.get(name)
            return None if entry is None else SetSchedule(name, entry.schedule)
        case Bind():
            binding = machine.bindings.by_key.get(call.key)
            return None if binding is None else Bind(*structs.astuple(binding))
        case SetLimit(key=key):
            rows = machine.settings().limits
            return next((SetLimit(key, row.limit) for row in rows if row.key == key), None)
        case SetQuota():
            return SetQuota(machine.settings().quota)
        case _:
            return None
