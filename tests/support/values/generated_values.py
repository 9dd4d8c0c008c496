"""Generates annotations with matching values from a seed: models, dataclasses, structs and unions.

Released versions import this module too, so it must not import raftq.
"""

import dataclasses
import operator
from collections import deque
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import reduce
from itertools import count
from random import Random
from types import NoneType
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar, get_args
from uuid import UUID

import msgspec
import pydantic
from pydantic import AliasChoices, AliasGenerator, AliasPath, ConfigDict, Field
from pydantic.alias_generators import to_camel

T = TypeVar("T")
SCALARS = {
    int: lambda random: random.choice([0, 1, -5, 0xDA00, 0xDB0000, 2**62]),
    str: lambda random: random.choice(["", "a", "é", "x" * 300]),
    bool: lambda random: random.random() < 0.5,
    float: lambda random: random.choice([0.5, -1e300, 3.0]),
    Decimal: lambda random: Decimal(random.choice(["19.90", "1.123456789012345678"])),
    UUID: lambda random: UUID(int=random.getrandbits(128)),
    date: lambda random: date(2027, 1, random.randint(1, 28)),
    datetime: lambda random: datetime(2027, 1, 1, random.randint(0, 23), tzinfo=UTC),
}
CONFIGS = [
    ConfigDict(),
    ConfigDict(extra="forbid"),
    ConfigDict(extra="allow"),
    ConfigDict(alias_generator=to_camel),
    ConfigDict(alias_generator=to_camel, serialize_by_alias=True, validate_by_name=True),
    ConfigDict(alias_generator=AliasGenerator(serialization_alias=str.upper), extra="forbid"),
    ConfigDict(alias_generator=AliasGenerator(validation_alias=to_camel)),
]


class Type(NamedTuple):
    annotation: Any
    make: Any
    """Returns a new value."""


class Page(pydantic.BaseModel, Generic[T]):
    content: T
    page_number: int = 1


@dataclasses.dataclass
class Box(Generic[T]):
    content: T


class Generator:
    """Creates types. With `is_released`, only kinds that the releases could read are created."""

    def __init__(self, seed, is_released=False):
        self.random = Random(seed)
        self._numbers = count()
        self._is_released = is_released

    def any(self, depth=3, in_model=False):
        if depth == 0 or self.random.random() < 0.15:
            kind = self.random.choice(list(SCALARS))
            return Type(kind, lambda: SCALARS[kind](self.random))
        builders = [self._container, self._record, self._record, self._generic]
        if in_model or not self._is_released:
            builders += [self._union, self._union]
        return self.random.choice(builders)(depth - 1, in_model)

    def _container(self, depth, in_model):
        inner, make = self.any(depth, in_model)

        def several():
            return [make() for _ in range(self.random.randint(0, 2))]

        choices = [
            Type(list[inner], several),
            Type(tuple[inner, ...], lambda: tuple(several())),
            Type(tuple[int, inner], lambda: (1, make())),
            Type(dict[int, inner], lambda: dict(enumerate(several()))),
            Type(dict[str, inner], lambda: {"first_field": make()}),
            Type(inner | None, lambda: self.random.choice([None, make()])),
        ]
        return self.random.choice(choices)

    def _generic(self, depth, in_model):
        is_model = self.random.random() < 0.6
        inner, make = self.any(depth, in_model or is_model)
        if not is_model:
            return Type(Box[inner], lambda: Box(make()))
        # A root of None could not be distinguished from the None of an enclosing union.
        if self.random.random() < 0.5 or self._is_released or NoneType in get_args(inner):
            return Type(Page[inner], lambda: Page[inner](content=make()))
        root = type(self._name(), (pydantic.RootModel[inner],), {"__module__": __name__})
        return Type(root, lambda: root(make()))

    def _union(self, depth, in_model):
        shape = self.random.choice(["different", "identical", "discriminated"])
        fields = self._fields(depth, True)
        if shape == "discriminated":
            members = [self._model(fields, tag) for tag in "abc"]
        elif shape == "identical":
            members = [self._with_fields(fields, in_model) for _ in range(3)]
        else:
            members = [self._record(depth, in_model) for _ in range(2)]
            members.append(Type(int, lambda: 7))
        union = reduce(operator.or_, [each.annotation for each in members])
        if shape == "discriminated":
            union = Annotated[union, Field(discriminator="kind")]
        return Type(union, lambda: self.random.choice(members).make())

    def _record(self, depth, in_model):
        if self.random.random() < 0.5:
            return self._model(self._fields(depth, True))
        return self._plain_record(self._fields(depth, in_model), in_model)

    def _with_fields(self, fields, in_model):
        if self.random.random() < 0.5:
            return self._model(fields)
        return self._plain_record(fields, in_model)

    def _fields(self, depth, in_model):
        names = ["first_field", "second", "third_one"][: self.random.randint(1, 3)]
        return {name: self.any(depth, in_model) for name in names}

    def _name(self):
        return f"Class{next(self._numbers)}"

    def _plain_record(self, fields, in_model):
        listed = [(name, each.annotation) for name, each in fields.items()]
        if not in_model and self.random.random() < 0.4:
            options = self.random.choice([{}, {"rename": "camel"}, {"array_like": True}])
            kind = msgspec.defstruct(self._name(), listed, module=__name__, **options)
        else:
            kind = dataclasses.make_dataclass(self._name(), listed, frozen=True)
        return Type(kind, lambda: kind(**{name: each.make() for name, each in fields.items()}))

    def _model(self, fields, tag=None):
        declared = {
            name: (each.annotation, Field(**self._alias(name), **self._default(each)))
            for name, each in fields.items()
        }
        configs = CONFIGS
        if self._is_released:
            configs = CONFIGS[:5]
        if tag is not None:
            declared["kind"], configs = (Literal[tag], tag), CONFIGS[:5]
        config = self.random.choice(configs)
        kind = pydantic.create_model(
            self._name(), __config__=config, __module__=__name__, **declared
        )

        def make():
            given = [
                name
                for name in fields
                if kind.model_fields[name].is_required() or self.random.random() < 0.5
            ]
            values = {name: fields[name].make() for name in given}
            for name, field in kind.model_fields.items():
                if name not in values:
                    values[name] = field.get_default(call_default_factory=True)
                    if isinstance(values[name], list) and self.random.random() < 0.5:
                        values[name] = fields[name].make()  # A default that was changed in place.
            model = kind.model_construct(set(given))
            vars(model).clear()
            vars(model).update({name: values[name] for name in kind.model_fields})
            if config.get("extra") == "allow" and self.random.random() < 0.5:
                model.surplus = [1]
            return model

        return Type(kind, make)

    def _alias(self, name):
        choices = [{}, {}, {"alias": f"{name}-alias"}]
        if not self._is_released:
            choices += [
                {"validation_alias": f"{name}_in"},
                {"serialization_alias": f"{name}_out"},
                {"validation_alias": f"{name}_in", "serialization_alias": f"{name}_out"},
                {"validation_alias": AliasPath("nested", name)},
                {"validation_alias": AliasPath(name, 1)},
                {"validation_alias": AliasChoices(AliasPath(f"{name}_list", 0), f"{name}_in")},
            ]
        return self.random.choice(choices)

    def _default(self, field):
        return self.random.choice([{}, {"default": field.make()}, {"default_factory": field.make}])


def described(value, with_set_fields=True):
    """Return JSON data that is equal only for values with equal classes, parts and set fields."""
    name = type(value).__name__
    if isinstance(value, pydantic.BaseModel):
        parts = {**vars(value), **(value.model_extra or {})}
        if with_set_fields:
            parts["<set>"] = sorted(value.model_fields_set)
    elif isinstance(value, msgspec.Struct):
        parts = msgspec.structs.asdict(value)
    elif dataclasses.is_dataclass(value):
        parts = {each.name: getattr(value, each.name) for each in dataclasses.fields(value)}
    elif isinstance(value, dict):
        parts = value
    elif isinstance(value, list | tuple | deque):
        parts = dict(enumerate(value))
    elif isinstance(value, set | frozenset):
        return [name, sorted(repr(described(each, with_set_fields)) for each in value)]
    else:
        return f"{name} {value}"
    return [name, {repr(key): described(each, with_set_fields) for key, each in parts.items()}]
