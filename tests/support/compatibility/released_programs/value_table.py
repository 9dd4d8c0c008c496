"""Passes a table of annotations and values through the version of raftq that runs this program.

It prints what happened to each value as JSON. Results that another version stored can be passed
on stdin, and are then read too. It uses only what the first release offered.
"""

import dataclasses
import enum
import ipaddress
import json
import math
import os
import sys
import warnings
from collections import ChainMap, Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from pathlib import Path, PurePosixPath
from typing import Any, Literal, NamedTuple, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
from raftq.worker.serialising.serializer import MsgpackSerializer

from raftq.worker import App

ID, DAY, MOMENT = UUID(int=5), date(2027, 1, 1), datetime(2027, 1, 1, 2, 3)
BERLIN = ZoneInfo("Europe/Berlin")
REPEATED_HOUR = datetime(2027, 10, 31, 2, 30, tzinfo=BERLIN)


class Colour(enum.Enum):
    RED = "red"


class Level(enum.IntEnum):
    HIGH = 2


class Point(NamedTuple):
    x: int
    y: Any


class Row(TypedDict):
    id: int


@dataclasses.dataclass(frozen=True)
class Item:
    value: Any


@dataclasses.dataclass(frozen=True)
class SameItem(Item):
    pass


@dataclasses.dataclass(frozen=True)
class LargerItem(Item):
    more: int


@dataclasses.dataclass
class Derived:
    name: str
    serial: int = dataclasses.field(init=False, repr=False)

    def __post_init__(self):
        self.serial = int.from_bytes(os.urandom(4))


@dataclasses.dataclass
class Stamped:
    serial: int = dataclasses.field(default=0, repr=False)

    def __post_init__(self):
        self.serial = int.from_bytes(os.urandom(4))


@dataclasses.dataclass(eq=False)
class Empty:
    pass


@dataclasses.dataclass
class Files:
    paths: list[Path]
    host: ipaddress.IPv4Address | None


class Record(msgspec.Struct, omit_defaults=True, rename="camel"):
    some_value: Any
    note: str = ""


class Event(pydantic.BaseModel):
    data: dict[str, Any]


class Paid(Event):
    pass


class Refund(Event):
    amount: int


class Batch(pydantic.BaseModel):
    events: list[Event]


class Aliased(pydantic.BaseModel):
    user_id: UUID = pydantic.Field(alias="userId")


class Upload(pydantic.BaseModel):
    body: bytes
    at: datetime


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr

    def model_post_init(self, context):
        pass


class Excluded(pydantic.BaseModel):
    kept: int = pydantic.Field(default=0, exclude=True)


class Money:
    """A class of an application that has hooks and does not define `==`."""

    def __init__(self, cents):
        self.cents = cents

    def __repr__(self):
        return f"Money({self.cents})"


def encode_money(value):
    if isinstance(value, Money):
        return value.cents
    raise NotImplementedError


def decode_money(kind, stored):
    if kind is Money:
        return Money(stored)
    raise NotImplementedError


STANDARD = {
    "path": (Path, Path("/a/b")),
    "pure path": (PurePosixPath, PurePosixPath("a")),
    "path or str": (str | Path, "a"),
    "ipv4": (ipaddress.IPv4Address, ipaddress.IPv4Address("10.0.0.1")),
    "any ip": (ipaddress.IPv4Address | ipaddress.IPv6Address, ipaddress.IPv6Address("::1")),
    "network": (ipaddress.IPv6Network, ipaddress.IPv6Network("fd00::/8")),
    "interface": (ipaddress.IPv4Interface, ipaddress.IPv4Interface("10.0.0.1/8")),
    "fraction": (Fraction, Fraction(1, 3)),
    "complex": (complex, 1 + 2j),
    "zone": (ZoneInfo, BERLIN),
    "deque": (deque[UUID], deque([ID])),
    "bare deque": (deque, deque([1])),
    "counter": (Counter[date], Counter([DAY])),
    "bare counter": (Counter, Counter("aa")),
    "ordered dict": (OrderedDict[str, Decimal], OrderedDict(b=Decimal(1), a=Decimal(2))),
    "default dict": (defaultdict[int, list[Path]], defaultdict(list, {1: [Path("a")]})),
    "chain map": (ChainMap[str, int], ChainMap({"a": 1})),
    "path keys": (dict[Path, int], {Path("a"): 1}),
    "files": (Files, Files([Path("a")], ipaddress.IPv4Address("10.0.0.1"))),
}
"""No release could read these annotations."""
LOSSY = {
    "secret": (Login, Login(password="hunter2")),
    "secret in a dict": (Event, Event(data={"key": pydantic.SecretStr("hunter2")})),
    "excluded field": (Excluded, Excluded(kept=1)),
    "model with more fields": (Event, Refund(data={}, amount=1)),
    "nested model with more fields": (Batch, Batch(events=[Refund(data={}, amount=1)])),
    "dataclass with more fields": (Item, LargerItem(1, 2)),
    "set of dataclasses with more fields": (set[Item], {LargerItem(1, 2)}),
    "unknown key": (Row, {"id": 1, "name": "a"}),
}
"""The first release accepted these arguments and lost a part of them."""
HINTED = {
    "tuple": (1, ("a", None)),
    "long tuple": tuple(range(300)),
    "decimal": Decimal("1.50"),
    "decimal like a date": Decimal("20270101"),
    "decimal like a uuid": Decimal("1" * 32),
    "uuid": ID,
    "date": DAY,
    "naive datetime": MOMENT,
    "utc datetime": MOMENT.replace(tzinfo=UTC),
    "time": time(2, 3),
    "timedelta": timedelta(days=-1, microseconds=1),
    "typed keys": {DAY: 1, (1, ID): Decimal(2)},
    "large dict": {str(number): (number,) for number in range(20)},
    "string like a date": ("2027-01-01", b"\xdb\x00\x00", DAY),
}
"""Without an annotation, these keep their types in a result."""
UNHINTED = {
    "set": {1},
    "frozenset": frozenset({ID}),
    "enum": Colour.RED,
    "int enum": Level.HIGH,
    "named tuple": Point(1, 2),
    "dataclass": Item(1),
    "struct": Record(1),
    "model": Aliased(userId=ID),
}
"""These need an annotation or `tag_results`."""
OTHER_VALUES = {
    "plain": {"a": [1, 2.5, None, b"b", True]},
    "nan": [math.nan],
    "counter": Counter([DAY]),
    "ordered dict": OrderedDict(a=(1, 2)),
    "default dict": defaultdict(list, a=[(1, 2)]),
    "repeated hour": REPEATED_HOUR,
}
TYPED = {
    "subclass of a model": (Event, Paid(data={})),
    "subclass of a dataclass": (Item, SameItem(1)),
    "set of a subclass": (frozenset[Item], {SameItem(1)}),
    "derived field": (Derived, Derived("a")),
    "overwritten field": (Stamped, Stamped()),
    "no fields": (Empty, Empty()),
    "hooks": (Money, Money(3)),
    "strings for uuids": (set[UUID], {str(ID)}),
    "uuid keys for strings": (dict[str, int], {ID: 1}),
    "string keys for dates": (dict[date, int], {"2027-01-01": 1}),
    "counter for a dict": (dict[date, int], Counter([DAY])),
    "tuple for a list": (list[int], (1, 2)),
    "duplicates for a set": (set[int], [1, 1]),
    "sequence": (Sequence[Decimal], (Decimal(1),)),
    "mapping": (Mapping[str, tuple[int, int]], OrderedDict(a=[1, 2])),
    "named tuple for a tuple": (tuple[int, int], Point(1, 2)),
    "dataclass for a typed dict": (dict[str, int], Item(1)),
    "dict for a model": (Event, {"data": {"id": ID}}),
    "dict for a dataclass": (Item, {"value": (1, 2)}),
    "dict with bytes for a model": (Upload, {"body": b"", "at": MOMENT.replace(tzinfo=UTC)}),
    "model for a dict": (dict[str, str], Aliased(userId=ID)),
    "enum for a string": (str, Colour.RED),
    "enum for a literal": (Literal[2], Level.HIGH),
    "int for a float": (list[float], [2**60 + 1]),
    "float for a decimal": (Decimal, 1.5),
    "decimal nan": (Decimal, Decimal("NaN")),
    "zoned datetime": (datetime, REPEATED_HOUR),
    "bytearray": (bytes, bytearray(b"a")),
    "typed dict": (Row, {"id": 1}),
    "wrong type": (int, "a"),
}


def _cases():
    for group, cases in (("standard", STANDARD), ("lossy", LOSSY), ("typed", TYPED)):
        for name, (kind, value) in cases.items():
            yield f"{group}/{name}", kind, value
            yield f"{group}/{name}/in a list", list[kind], [value]
            yield f"{group}/{name}/optional in a dict", dict[str, kind | None], {"a": value}
    for group, values in (("hinted", HINTED), ("unhinted", UNHINTED), ("other", OTHER_VALUES)):
        for name, value in values.items():
            yield f"{group}/{name}", Any, value
            yield f"{group}/{name}/in a dict", dict, {"a": [value]}
            yield f"{group}/{name}/in an open dict", dict[str, Any], {"a": value}
            yield f"typed/{name}/own type", type(value), value
            yield f"field/{name}/dataclass", Item, Item(value)
            yield f"field/{name}/named tuple", Point, Point(1, value)
            yield f"field/{name}/struct", Record, Record(value)
            yield f"field/{name}/model", Event, Event(data={"a": value})


def _attempt(function, *args):
    try:
        return function(*args)
    except Exception:
        return None


def _outcome(kind, value, foreign, options):
    def function(value): ...

    function.__annotations__ = {"value": kind, "return": kind}
    serializer = MsgpackSerializer(encode_money, decode_money, **options)
    task = App(serializer=serializer).task(name="task")(function)

    def argument():
        return repr(task.decode_arguments(task.payload((value,), {}, {}))[0][0])

    def read(stored):
        return repr(task.decode_result(bytes.fromhex(stored)))

    stored = _attempt(lambda: task.encode_result(value).hex())
    return {
        "given": repr(value),
        "argument": _attempt(argument),
        "stored": stored,
        "result": _attempt(read, stored),
        "foreign": _attempt(read, foreign),
    }


def outcomes(foreign, **options):
    """Return the outcome of each case; None stands for an error."""
    with warnings.catch_warnings(action="ignore"):
        return {
            name: _outcome(kind, value, foreign.get(name), options)
            for name, kind, value in _cases()
        }


if __name__ == "__main__":
    asked = json.load(sys.stdin)
    json.dump(outcomes(asked["foreign"], **asked["options"]), sys.stdout)
