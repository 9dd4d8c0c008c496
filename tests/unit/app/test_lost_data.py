"""What a loss of data leads to, in the cases that the table of values by channel does not have."""

import enum
import math
import threading
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
import sqlmodel
from pydantic import Base64Str, BaseModel, Field, RootModel, SecretStr, field_serializer

from raftq import App, ArgumentChangedWarning, InvalidArguments, LostDataWarning, current
from raftq.app.serialization.serializer import MsgpackSerializer
from raftq.protocol import limits


class Public(BaseModel):
    name: str


class Login(Public):
    password: SecretStr
    pin: int = Field(0, exclude=True)


class Revealed(BaseModel):
    password: SecretStr

    @field_serializer("password")
    def reveal(self, password):
        return password.get_secret_value()


@dataclass
class Team:
    owner: Public
    admin: Login


class Colour(enum.StrEnum):
    RED = "red"


class Paint(sqlmodel.SQLModel, table=True):
    id: int = sqlmodel.Field(primary_key=True)
    colour: Colour | None = None


class Wall(sqlmodel.SQLModel, table=True):
    id: int = sqlmodel.Field(primary_key=True)
    paint_id: int = sqlmodel.Field(foreign_key="paint.id")
    paint: Paint = sqlmodel.Relationship()


class Loose(BaseModel, extra="allow"):
    pass


class Stream(BaseModel):
    numbers: Iterable[int]


@dataclass
class Price:
    cents: int

    def __post_init__(self):
        self.cents *= 100


LOGIN = Login(name="ada", password="hunter2", pin=1234)


def run_step(value, annotation, **options):
    """Return the state of a task whose step returns `value`, and whether its next step ran."""
    app, later = App(**options), []

    def produce():
        return value

    produce.__annotations__["return"] = annotation

    @app.durable
    def task() -> None:
        current().step("first", produce)
        current().step("second", lambda: later.append(1))

    with app.testing() as testing:
        job = task.enqueue()
        testing.run_pending(fail_fast=False)
        return job.status().state, bool(later)


def test_a_warning_names_every_lost_field_but_no_value_and_no_key():
    with pytest.warns(LostDataWarning, match=r"step 'first'.*\.password.*\.pin") as caught:
        assert run_step({"key": LOGIN}, dict[str, Login]) == ("done", True)
    assert not any(text in str(caught[0].message) for text in ("hunter2", "1234", "key"))


def test_an_omitted_field_does_not_hide_a_substitute_after_it():
    assert run_step(Team(LOGIN, LOGIN), Team, strict_values=True) == ("dead", False)


@pytest.mark.parametrize(
    ("value", "annotation"),
    [
        (LOGIN, Public),
        (Revealed(password="a"), Revealed),
        (Revealed(password="a"), object),
        (RootModel[dict[str, dict]]({"a": {"a": 1}}), object),
        (Paint(id=1), Paint),
        (Wall(id=1, paint_id=1), Wall),
        ((Public(name="a"),), list[Public]),
    ],
)
def test_strict_values_accept_a_value_without_a_substitute(value, annotation):
    assert run_step(value, annotation, strict_values=True) == ("done", True)


@pytest.mark.parametrize(
    "value",
    [
        Wall(id=1, paint_id=1, paint=Paint(id=1)),
        Loose(token=SecretStr("a")),
        Price(1),
        RootModel[dict[SecretStr, int]]({"a": 1}),
    ],
)
def test_only_strict_values_reject_a_loss_that_an_argument_may_have(value):
    @App().task
    def task(given: type(value)) -> None: ...

    with pytest.warns(ArgumentChangedWarning, match=r"\.(paint|model_extra|cents|root)"):
        task.draft(value)
    assert run_step(value, type(value), strict_values=True) == ("dead", False)


def test_an_unannotated_result_may_store_a_field_in_another_form():
    app = App(strict_values=True)

    class Attachment(BaseModel):
        data: Base64Str

    @app.task
    def task():
        return Attachment(data="YWJj")

    with app.testing() as testing:
        job = task.enqueue()
        testing.run_pending()
        assert job.result() == {"data": "YWJj"}


def test_a_row_is_reported_although_it_equals_its_copy():
    with pytest.warns(LostDataWarning, match=r"\.colour of type Colour as str"):
        run_step(Paint(id=1, colour=Colour.RED), Paint)


def test_strict_values_hold_in_a_thread_without_the_context():
    app, errors = App(strict_values=True), []

    def report(run):
        for store in (run.progress, lambda value: run.emit("login", value)):
            with pytest.raises(InvalidArguments) as raised:
                store(LOGIN)
            errors.append(raised.value)

    @app.task
    def task() -> None:
        (thread := threading.Thread(target=report, args=[current()])).start()
        thread.join()

    with app.testing() as testing:
        task.enqueue()
        testing.run_pending()
    assert [".password" in str(error) for error in errors] == [True, True]


def test_a_loss_within_a_converted_argument_is_accepted_with_a_warning():
    class Frozen(Login, frozen=True):
        pass

    @App().task
    def task(logins: list[Frozen]) -> None: ...

    with pytest.warns(ArgumentChangedWarning, match=r"\.password"):
        task.draft({Frozen(name="a", password="b")})


def published(value, **options):
    app, received = App(**options), []

    @app.task(on="event")
    def listen(value):
        received.append(value)

    with app.testing() as testing:
        app.publish("event", value)
        testing.run_pending()
    return received[0]


def test_an_infinity_does_not_change_the_rest_of_a_message():
    rest = {"at": datetime(2026, 1, 2, tzinfo=UTC), 1: b"a"}
    assert published({**rest, "limit": math.inf}) == {**published(rest), "limit": math.inf}


def test_a_message_uses_the_hooks_only_if_it_needs_them():
    serializer = MsgpackSerializer(encode_hook=lambda _value: "hooked")
    assert published(Path("/a"), serializer=serializer) == "/a"
    assert published(object(), serializer=serializer) == "hooked"


def test_the_check_of_a_message_does_not_consume_its_iterator():
    with pytest.warns(ArgumentChangedWarning, match="use a list"):
        received = published(Stream(numbers=[1]), serializer=MsgpackSerializer(repr))
    assert received == {"numbers": [1]}


def test_a_time_in_the_repeated_hour_is_not_a_change():
    moment = RootModel[datetime](datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin")))
    assert published(moment) == "2026-10-25T02:30:00+02:00"


def test_a_large_join_finishes_if_its_results_fit_only_without_hints():
    app, members = App(), limits.PARENTS_MAX + 1
    padding = "x" * (limits.RESULT_BYTES_MAX // members - 12)

    @app.task
    def member():
        return padding, Decimal(1), Decimal(2)

    @app.task
    def total(rows: list[tuple[str, Decimal, Decimal]]) -> Decimal:
        return sum(row[1] for row in rows)

    with app.testing() as testing:
        job = app.group([member.s()] * members).join(total.s()).enqueue()
        testing.run_pending()
        assert job.result() == members
