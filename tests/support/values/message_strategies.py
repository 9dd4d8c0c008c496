"""Hypothesis strategies for messages, made from their own types and ranges."""

import msgspec
from hypothesis import strategies as st
from msgspec import inspect

from raftq.protocol.history import SEARCH_FIELDS, SearchCall
from raftq.protocol.options import TaskFilter

_RAW = msgspec.Raw(msgspec.msgpack.encode([105]))
_LIST_LENGTH_MAX = 4
_BYTES_LENGTH_MAX = 40


def messages_of(type_: object) -> st.SearchStrategy[object]:
    """Return valid values of a message type or a union of them."""
    return _values(inspect.type_info(type_))


def _values(info: inspect.Type) -> st.SearchStrategy[object]:
    match info:
        case inspect.StructType(cls=cls, fields=fields):
            return st.builds(lambda *values: _valid(cls, values), *map(_field, fields))
        case inspect.UnionType(types=types):
            return st.one_of(*[_values(each) for each in types])
        case inspect.ListType(item_type=item):
            least = info.min_length or 0
            return st.lists(_values(item), min_size=least, max_size=least + _LIST_LENGTH_MAX)
        case inspect.TupleType(item_types=items):
            return st.tuples(*[_values(each) for each in items])
        case inspect.VarTupleType(item_type=item):
            return _values(inspect.ListType(item, min_length=info.min_length)).map(tuple)
        case inspect.DictType(key_type=key, value_type=value):
            return st.dictionaries(_values(key), _values(value), max_size=_LIST_LENGTH_MAX)
        case inspect.EnumType(cls=cls):
            return st.sampled_from(list(cls))
        case _:
            return _scalars(info)


def _valid(cls: type, values: tuple[object, ...]) -> object:
    """Build a struct, without the values that its `__post_init__` rejects."""
    named = dict(zip(cls.__struct_fields__, values, strict=True))
    if cls is TaskFilter:
        named["states"] = [state for state in named["states"] if state != "failed"]
        named["text"] = (named["text"] or "").strip() or None
    if cls is SearchCall and (more := named["more"]) is not None:
        kept = set(TaskFilter.__struct_fields__).difference(SEARCH_FIELDS)
        named["more"] = TaskFilter(**{name: getattr(more, name) for name in kept})
    return cls(**named)


def _field(field: inspect.Field) -> st.SearchStrategy[object]:
    """Return values of a field, without the default that marks it as omitted."""
    has_default = (field.default, field.default_factory) != (msgspec.NODEFAULT, msgspec.NODEFAULT)
    if field.required or has_default:
        return _values(field.type)
    return st.one_of(st.just(msgspec.UNSET), _values(field.type))


def _scalars(info: inspect.Type) -> st.SearchStrategy[object]:
    match info:
        case inspect.IntType(ge=least, le=greatest):
            return st.integers(
                -(2**63) if least is None else least, 2**64 - 1 if greatest is None else greatest
            )
        case inspect.StrType(pattern=pattern, min_length=shortest, max_length=longest):
            if pattern is not None:
                return st.from_regex(pattern, fullmatch=True)
            greatest = min(longest or _BYTES_LENGTH_MAX, _BYTES_LENGTH_MAX)
            return st.text(min_size=shortest or 0, max_size=greatest)
        case inspect.BytesType(min_length=shortest):
            least = shortest or 0
            return st.binary(min_size=least, max_size=max(least, _BYTES_LENGTH_MAX * (not least)))
        case inspect.FloatType():
            return st.floats(allow_nan=False)
        case inspect.BoolType():
            return st.booleans()
        case inspect.NoneType():
            return st.none()
        case inspect.LiteralType(values=values):
            return st.sampled_from(values)
        case inspect.RawType():
            return st.just(_RAW)
        case _:
            raise AssertionError(f"no strategy for {info}")
