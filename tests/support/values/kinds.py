"""The rows of the table of values by channel: ordinary values, each with its annotation."""

import pickle
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from fractions import Fraction
from functools import cache
from ipaddress import IPv4Address
from math import inf, nan
from pathlib import PurePosixPath
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID, uuid4

import msgspec
import sqlmodel
from pydantic import AfterValidator, BaseModel, Field, SecretStr, computed_field
from sqlalchemy.orm import registry

from raftq.app.serialization.serializer import MsgpackSerializer

ID = UUID("12345678-1234-5678-1234-567812345678")
NOON = datetime(2026, 12, 24, 12, 0, 1, 234_567)
PRICE = Decimal("25.10")


@dataclass(frozen=True)
class Kind:
    make: Callable[[], object]
    annotation: Any
    """`Any` means that the program has no annotation."""
    field: str = ""
    """The field that is at risk of being lost."""
    serializer: Any = None
    expected: Callable[[], object] | None = None
    """Makes what should arrive, if the value itself cannot be inspected."""


class Color(Enum):
    RED = "red"


class Level(IntEnum):
    HIGH = 3


class Plan(StrEnum):
    FREE = "free"


class Point(NamedTuple):
    x: int
    y: int


class Totals(TypedDict):
    net: Decimal


@dataclass
class Line:
    price: Decimal
    day: date


@dataclass
class Cat:
    name: str


@dataclass
class Dog:
    name: str


@dataclass
class Kitten(Cat):
    weeks: int = 0


@dataclass
class Owner:
    pet: Cat | Dog


@dataclass
class Reading:
    celsius: float


class Parcel(msgspec.Struct, rename="camel", omit_defaults=True):
    parcel_id: UUID
    is_fragile: bool = False


class Order(BaseModel):
    id: UUID
    total: Decimal
    placed: datetime
    color: Color


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None


class Aliased(BaseModel):
    user_id: int = Field(alias="userId")


class Extensible(BaseModel, extra="allow"):
    name: str


class Square(BaseModel):
    side: int

    @computed_field
    def area(self) -> int:
        return self.side**2


class Limit(BaseModel):
    maximum: float


class Event(BaseModel):
    details: dict[str, Any]


class Account(BaseModel):
    password: SecretStr


@dataclass
class Signup:
    account: Account


class Offer(BaseModel):
    name: str
    margin: int = Field(default=0, exclude=True)


class Login(BaseModel):
    name: str
    digest: str = Field(exclude=True)


class Cursor(BaseModel):
    name: str
    _offset: int = 0


class Payment(BaseModel):
    cents: Annotated[int, AfterValidator(lambda euros: euros * 100)]


class User(BaseModel):
    name: Annotated[str, AfterValidator(str.lower)]


class Admin(User):
    rights: str = ""


class Table(sqlmodel.SQLModel, registry=registry()):
    """Keeps these tables out of the metadata that other tests use."""


class Invoice(Table, table=True):
    id: UUID = sqlmodel.Field(default_factory=uuid4, primary_key=True)
    amount: Decimal = sqlmodel.Field(default=Decimal(0), max_digits=8, decimal_places=2)


class Hero(Table, table=True):
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    name: str


class Money:
    """A class that only the App's own serializer supports. It does not define `==`."""

    def __init__(self, cents):
        self.cents = cents


class PickleSerializer:
    name = "pickle"
    encode = staticmethod(pickle.dumps)

    def decoder(self, annotation):
        return pickle.loads


def _encode_money(value):
    if not isinstance(value, Money):
        raise NotImplementedError
    return value.cents


def _decode_money(kind, cents):
    if kind is not Money:
        raise NotImplementedError
    return Money(cents)


def _moved_cursor():
    cursor = Cursor(name="orders")
    cursor._offset = 40
    return cursor


def _invoice():
    return Invoice(id=ID, amount=PRICE)


def _hero():
    return Hero(id=7, name="Ada")


@cache
def _committed(make, *, is_loaded):
    """Return a row whose session has closed. Unless it is loaded again, its fields have expired."""
    engine = sqlmodel.create_engine("sqlite://")
    Table.metadata.create_all(engine)
    with sqlmodel.Session(engine) as session:
        session.add(row := make())
        session.commit()
        if is_loaded:
            session.expunge(row)
            row = session.exec(sqlmodel.select(type(row))).one()
    engine.dispose()
    return row


def kind_of(value, annotation=None, **details):
    return Kind(lambda: deepcopy(value), annotation or type(value), **details)


_ACCOUNT = Account(password="hunter2")
_HOOKS = MsgpackSerializer(_encode_money, _decode_money)
KINDS = {
    "None": kind_of(None, int | None),
    "bool": kind_of(False),
    "int of 64 bits": kind_of(2**64 - 1),
    "int of 65 bits": kind_of(2**64),
    "float": kind_of(0.1),
    "infinity": kind_of(-inf),
    "NaN": kind_of(nan),
    "str": kind_of("2026-12-24 é😀"),
    "bytes": kind_of(b"\xdb\x00\x00\xff"),
    "bytearray": kind_of(bytearray(b"abcd")),
    "Decimal": kind_of(PRICE),
    "Fraction": kind_of(Fraction(1, 3)),
    "UUID": kind_of(ID),
    "path": kind_of(PurePosixPath("reports/may.csv")),
    "IP address": kind_of(IPv4Address("127.0.0.1")),
    "date": kind_of(NOON.date()),
    "time": kind_of(time(12, 30)),
    "timedelta": kind_of(timedelta(days=1, microseconds=1)),
    "naive datetime": kind_of(NOON),
    "datetime in UTC": kind_of(NOON.replace(tzinfo=UTC)),
    "datetime with an offset": kind_of(NOON.replace(tzinfo=timezone(timedelta(hours=2)))),
    "Enum": kind_of(Color.RED),
    "IntEnum": kind_of(Level.HIGH),
    "StrEnum": kind_of(Plan.FREE),
    "JSON document": kind_of({"b": [1, 2.0, None], "a": {"c": True}}, dict[str, Any]),
    "tuple": kind_of((1, "a"), tuple[int, str]),
    "set": kind_of({1, 2}, set[int]),
    "deque": kind_of(deque([1, 2]), deque[int]),
    "Counter": kind_of(Counter("aab"), Counter[str]),
    "OrderedDict": kind_of(OrderedDict(b=1, a=2), OrderedDict[str, int]),
    "dict with int keys": kind_of({1: "a"}, dict[int, str]),
    "dict with UUID keys": kind_of({ID: PRICE}, dict[UUID, Decimal]),
    "dict with tuple keys": kind_of({(1, 2): "a"}, dict[tuple[int, int], str]),
    "NamedTuple": kind_of(Point(1, 2)),
    "TypedDict": kind_of(Totals(net=PRICE), Totals),
    "dataclass": kind_of(Line(PRICE, NOON.date())),
    "dataclass with NaN": kind_of(Reading(nan)),
    "dataclass subclass": kind_of(Kitten("Tom", 6), Cat),
    "Struct": kind_of(Parcel(ID)),
    "union": kind_of(Dog("Rex"), Cat | Dog),
    "union in a field": kind_of(Owner(Dog("Rex"))),
    "union in a list": kind_of([Dog("Rex"), Cat("Tom")], list[Cat | Dog]),
    "model": kind_of(Order(id=ID, total=PRICE, placed=NOON, color=Color.RED)),
    "model subclass": kind_of(Admin(name="ada", rights="all"), User),
    "model with infinity": kind_of(Limit(maximum=inf), field="maximum"),
    "Decimal in an Any field": kind_of(Event(details={"net": PRICE})),
    "unset field": kind_of(Patch(name=None)),
    "unset field in a list": kind_of([Patch(name="Ada")], list[Patch]),
    "aliased field": kind_of(Aliased(userId=7)),
    "extra field": kind_of(Extensible(name="Ada", age=36)),
    "computed field": kind_of(Square(side=3)),
    "private attribute": Kind(_moved_cursor, Cursor, "_offset"),
    "excluded field": kind_of(Offer(name="tea", margin=30), field="margin"),
    "excluded field at its default": kind_of(Offer(name="tea")),
    "excluded required field": kind_of(Login(name="ada", digest="1f"), field="digest"),
    "SecretStr field": kind_of(_ACCOUNT, field="password"),
    "SecretStr field in a list": kind_of([_ACCOUNT], list[Account], field="password"),
    "SecretStr field in a dict": kind_of({"a": _ACCOUNT}, dict[str, Account], field="password"),
    "SecretStr field in a dataclass": kind_of(Signup(_ACCOUNT), field="password"),
    "idempotent validator": kind_of(User(name="Ada")),
    "non-idempotent validator": kind_of(Payment(cents=25), field="cents"),
    "row of plain fields": Kind(_hero, Hero),
    "queried row": Kind(lambda: _committed(_hero, is_loaded=True), Hero),
    "row with a Decimal": Kind(_invoice, Invoice, "amount"),
    "row with a Decimal in a list": Kind(lambda: [_invoice()], list[Invoice], "amount"),
    "committed row": Kind(
        lambda: _committed(_invoice, is_loaded=False), Invoice, "amount", expected=_invoice
    ),
    "unsupported class": kind_of(Money(5)),
    "class of a serializer hook": kind_of(Money(5), serializer=_HOOKS),
    "class of a custom serializer": kind_of(Money(5), serializer=PickleSerializer()),
    "set with tag_results": kind_of(
        {ID}, set[UUID], serializer=MsgpackSerializer(tag_results=True)
    ),
}
UNANNOTATED = ", unannotated"
ROWS = KINDS | {name + UNANNOTATED: replace(kind, annotation=Any) for name, kind in KINDS.items()}
