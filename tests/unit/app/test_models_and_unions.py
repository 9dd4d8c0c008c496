"""Models keep their set fields and aliases, and the members of unions keep their classes."""

from collections import deque
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import combinations, count
from pathlib import Path
from typing import (
    Annotated,
    Any,
    Generic,
    Literal,
    NamedTuple,
    NotRequired,
    Required,
    TypeAliasType,
    TypeVar,
)
from uuid import UUID, uuid4

import msgspec
import pydantic
import pytest
from pydantic import AliasPath, BaseModel, ConfigDict, Field
from tests.support.values.generated_values import Page, described
from tests.support.values.value_routes import argument, json_argument, result, signal, step, task_of
from typing_extensions import TypedDict

from raftq import App, ArgumentChangedWarning, InvalidArguments, InvalidTask, UnreadableResult
from raftq.app.serialization.serializer import MsgpackSerializer
from raftq.protocol.wire.edited_calls import Replacement, arguments_of, edited_payload
from raftq.protocol.wire.envelope import json_value

pytestmark = pytest.mark.filterwarnings("error")
T = TypeVar("T")
routes = pytest.mark.parametrize("through", [argument, result, step, signal])


class Change(BaseModel):
    name: str | None = None
    is_active: bool = True
    tags: list[str] = []
    key: UUID = Field(default_factory=uuid4)


class Patch(BaseModel):
    """The default is no valid value, and a validator depends on which fields are set."""

    name: str = None
    email: str | None = None

    @pydantic.model_validator(mode="after")
    def only_one(self):
        assert len(self.model_fields_set) == 1
        return self


class Frozen(BaseModel, frozen=True):
    key: UUID = Field(default_factory=uuid4)


class Outer(BaseModel):
    change: Change = Change()
    frozen: frozenset[Frozen] = frozenset()

    @pydantic.computed_field
    def size(self) -> int:
        return len(self.frozen)


@dataclass(frozen=True)
class Cat:
    name: str


@dataclass(frozen=True)
class Dog:
    name: str


@dataclass
class Home:
    pet: Cat | Dog
    change: Change | None = None
    where: Path | str = ""
    seen: list[int] = field(default_factory=list)


@dataclass
class Tree:
    children: "list[Tree | Cat | Dog]"


@dataclass
class Box(Generic[T]):
    content: T


@dataclass
class PetBox(Box[Cat | Dog]):
    pass


@dataclass
class Start:
    pass


@dataclass
class Stop:
    pass


class Pair(NamedTuple):
    pet: Cat | Dog
    age: int = 0


class Shelter(TypedDict):
    pet: Cat | Dog


class Form(TypedDict, total=False):
    change: Required[Change]
    count: Annotated[NotRequired[int], msgspec.Meta(ge=0)]
    note: NotRequired[str]


class DeferredForm(TypedDict):
    change: "Change"
    note: "NotRequired[str]"


class Camel(msgspec.Struct, rename="camel", frozen=True, tag=True):
    best_pet: Cat | Dog


class Card(BaseModel, extra="forbid", strict=True):
    amount: Decimal = Decimal(0)


class Cash(BaseModel, extra="forbid", strict=True):
    amount: Decimal = Decimal(0)


class Order(BaseModel):
    payment: Card | Cash
    method: str = ""

    @pydantic.model_validator(mode="after")
    def name_the_method(self):
        self.method = type(self.payment).__name__
        return self


class Created(BaseModel):
    kind: Literal["created"] = "created"


class Deleted(BaseModel):
    kind: Literal["deleted"] = "deleted"


Event = Annotated[Created | Deleted, Field(discriminator="kind")]


class User(BaseModel):
    user_id: int = Field(0, validation_alias="id", serialization_alias="userId")


class Names(BaseModel):
    first: str = Field(validation_alias=AliasPath("names", 0))
    last: str = Field("", validation_alias=AliasPath("names", -1))


class Swapped(BaseModel):
    left: int = Field(validation_alias="right")
    right: int = Field(validation_alias="left")


@pydantic.dataclasses.dataclass
class Account:
    number: int = Field(0, validation_alias="in", serialization_alias="out")


class Line(TypedDict):
    unit_price: int
    change: Change


class Bill(BaseModel):
    model_config = ConfigDict(
        alias_generator=pydantic.AliasGenerator(serialization_alias=str.upper)
    )
    account: Account
    line: Line


class Extended(BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Change]


class Left(NamedTuple):
    steps: int


class Right(NamedTuple):
    steps: int


class Move(BaseModel):
    direction: Left | Right


def changed_in_place():
    outer = Outer()
    outer.change.tags.append("new")
    outer.change.is_active = True
    return outer


@routes
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Change, Change(name="new")),
        (Change, Change(name=None, is_active=True)),
        (Patch, Patch(email=None)),
        (Outer, changed_in_place()),
        (Outer, Outer(frozen={Frozen(), Frozen(), Frozen(key=uuid4())})),
        (pydantic.RootModel[list[Change]], pydantic.RootModel[list[Change]]([Change()])),
        (Home, Home(Dog("a"), Change(name="b"), "c")),
        (Cat | Dog, Dog("a")),
        (Start | Stop | None, Stop()),
        (list[Cat] | list[Dog], [Dog("a")]),
        (frozenset[Cat | Dog], frozenset({Cat("a"), Dog("a")})),
        (deque[Cat | Dog], deque([Dog("a")])),
        (Cat | dict[str, str], Cat("a")),
        (Cat | dict[str, str], {"name": "a"}),
        (Cat | Dog | float | int, 3),
        (TypeAliasType("Pet", Cat | Dog), Dog("a")),
        (Tree, Tree([Dog("a"), Tree([Cat("a")])])),
        (Box[Cat] | Box[Dog], Box(Dog("a"))),
        (PetBox, PetBox(Dog("a"))),
        (Pair, Pair(Dog("a"))),
        (Shelter, {"pet": Dog("a")}),
        (Form, {"change": Change(), "count": 1, "note": "a"}),
        (DeferredForm, {"change": Change()}),
        (Camel, Camel(Dog("a"))),
        (Card | Cash, Cash()),
        (Order, Order(payment=Cash(amount=Decimal("1.50")))),
        (list[Event], [Deleted(), Created(kind="created")]),
        (User, User(id=3)),
        (Names, Names(names=["a", "b"])),
        (Extended, Extended(more=Change())),
        (Move, Move(direction=Right(1))),
        (Swapped, Swapped(left=1, right=2)),
        (Account, Account(3)),
        (Bill, Bill(account=Account(3), line={"unit_price": 4, "change": Change()})),
    ],
)
def test_a_value_arrives_with_its_classes_and_set_fields(through, annotation, value):
    assert described(through(annotation, value)) == described(value)


@pytest.mark.slow
@routes
def test_an_attrs_class_arrives_as_a_member_of_a_union(through):
    import attrs

    @attrs.frozen
    class Bird:
        name: str
        friend: Cat | Dog | None = None

    value = Bird("a", Dog("b"))
    assert described(through(Bird | Cat, value)) == described(value)


@pytest.mark.parametrize("tag_results", [False, True])
def test_marks_survive_next_to_the_type_hints_of_an_open_annotation(tag_results):
    task = task_of(tuple[Change, Cat | Dog, Any], MsgpackSerializer(tag_results=tag_results))
    value = (Change(name="a"), Dog("b"), (1, Decimal(2)))
    assert described(task.decode_result(task.encode_result(value))) == described(value)


@routes
def test_a_generic_model_may_be_created_without_its_parameter(through):
    contents = [Change(), Cash(), Dog("a"), User(id=3)]
    found = through(Page[list[Change | Card | Cash | Cat | Dog | User]], Page(content=contents))
    assert described(found.content) == described(contents)


def test_a_signal_that_would_lose_a_secret_causes_a_warning():
    class Login(BaseModel):
        password: pydantic.SecretStr

    with pytest.warns(ArgumentChangedWarning, match=r"signal 'go'.*another \.password"):
        signal(Login, Login(password="hunter2"))


def test_a_workflow_passes_on_classes_and_set_fields():
    app, arrived = App(), []

    @app.task
    def make(is_pet: bool) -> Cat | Dog | Change:
        return Dog("a") if is_pet else Change(key=UUID(int=1))

    @app.task
    def join(values: list[Cat | Dog | Change]) -> None:
        arrived.extend(values)

    with app.testing() as testing:
        (app.group(make.s(True), make.s(False)) | join.s()).enqueue()
        testing.run_pending()
    assert described(arrived) == described([Dog("a"), Change(key=UUID(int=1))])


def test_a_topic_passes_on_classes_and_set_fields():
    app, arrived = App(), []

    @app.task(on="pets")
    def listen(pet: Cat | Dog, change: Change, plain: Any) -> None:
        arrived.extend([pet, change, plain])

    change = Change(name="new")
    with app.testing() as testing:
        app.topic("pets").publish(Dog("a"), change=change, plain=Cat("b"))
        testing.run_pending()
    assert described(arrived) == described([Dog("a"), change, {"name": "b"}])


@pytest.mark.parametrize(
    ("annotation", "value"),
    [(Order, Order(payment=Cash())), (list[Home], [Home(Dog("a"), Change(name="b"))])],
)
def test_a_topic_passes_on_the_classes_inside_a_value(annotation, value):
    app, arrived = App(), {}

    @app.task(on="events")
    def typed(event: annotation) -> None:
        arrived["typed"] = event

    @app.task(on="events")
    def untyped(event) -> None:
        arrived["untyped"] = event

    with app.testing() as testing:
        app.topic("events").publish(value)
        testing.run_pending()
    assert described(arrived["typed"]) == described(value)
    assert arrived["untyped"] == json_value(MsgpackSerializer().encode(value))


def edited(annotation, value, edit):
    """Change a stored argument in its JSON form, as the dashboard does, and decode it."""
    task = task_of(annotation)
    payload = task.payload((value,), {}, {})
    (shown,) = arguments_of(payload).args
    return task.decode_arguments(edited_payload(payload, [edit(shown)], None))[0][0]


def test_an_edit_for_a_retry_sets_only_the_fields_that_it_changes():
    change = Change(tags=["a"])
    found = edited(Change, change, lambda shown: shown | {"name": "new"})
    assert (found.key, found.model_fields_set) == (change.key, {"tags", "name"})
    found = edited(list[Change], [Change(name="a"), change], lambda shown: shown[1:])
    assert described(found) == described([change])
    found = edited(list[Change], [change], lambda shown: [shown[0] | {"is_active": False}])
    assert found[0].model_fields_set == {"tags", "is_active"}


@pytest.mark.parametrize(
    ("annotation", "value", "changes", "expected"),
    [
        (Cat | Dog, Dog("a"), {"name": "b"}, Dog("b")),
        (Cat | Dog, Dog("a"), {"$type": "Cat"}, Cat("a")),
        (Event, Created(), {"kind": "deleted"}, Deleted(kind="deleted")),
        (Order, Order(payment=Cash()), {"method": "?"}, Order(payment=Cash())),
    ],
)
def test_an_edit_for_a_retry_keeps_the_class_unless_it_selects_another(
    annotation, value, changes, expected
):
    found = edited(annotation, value, lambda shown: shown | changes)
    assert described(found) == described(expected)


def test_an_edit_does_not_guess_which_of_two_equal_looking_items_was_removed():
    with pytest.raises(InvalidArguments, match="fits both"):
        edited(list[Cat | Dog], [Cat("a"), Dog("a")], lambda shown: shown[1:])


def test_a_second_edit_keeps_the_marks_and_a_replacement_sets_what_it_lists():
    task = task_of(Change)
    payload = task.payload((Change(),), {}, {})
    for changes in ({"tags": ["a"]}, {"is_active": False}):
        payload = edited_payload(payload, [arguments_of(payload).args[0] | changes], None)
    assert task.decode_arguments(payload)[0][0].model_fields_set == {"tags", "is_active"}
    payload = edited_payload(payload, [Replacement({"name": None})], None)
    assert task.decode_arguments(payload)[0][0].model_fields_set == {"name"}


def test_calls_with_different_members_of_a_union_are_not_debounced_into_one():
    app, arrived = App(), []

    @app.task(debounce="1s")
    def switch(command: Start | Stop) -> None:
        arrived.append(type(command).__name__)

    with app.testing() as testing:
        for command in (Start(), Stop(), Stop()):
            switch.enqueue(command)
        testing.advance("2s")
        testing.run_pending()
    assert sorted(arrived) == ["Start", "Stop"]


def test_a_nested_model_need_not_be_complete_by_itself():
    class Child(BaseModel):
        friend: "Stranger | None" = None  # noqa: F821

    class Parent(BaseModel):
        child: Child

    Parent.model_rebuild(_types_namespace={"Stranger": Start})
    parent = Parent(child={"friend": {}})
    assert argument(Parent, parent) == parent


def test_sending_a_model_does_not_call_its_default_factory():
    numbers = count()

    class Ticket(BaseModel):
        number: int = Field(default_factory=lambda: next(numbers))

    assert argument(Ticket, Ticket()).number == 0
    assert next(numbers) == 1


def test_an_unset_field_keeps_its_value_if_the_reader_has_another_default_or_none():
    class Newer(BaseModel):
        is_active: bool = False
        name: str | None

    found = task_of(Newer).decode_result(task_of(Change).encode_result(Change()))
    assert (found.is_active, found.name, found.model_fields_set) == (True, None, set())


def test_other_languages_see_all_fields_under_their_serialization_aliases():
    assert json_value(task_of(User).encode_result(User())) == {"userId": 0}
    assert json_value(task_of(Cat | Dog).encode_result(Dog("a"))) == {"name": "a"}


def test_a_signal_without_a_type_is_plain_data():
    assert signal(Any, [Dog("a"), User(id=1)]) == [{"name": "a"}, {"userId": 1}]


def test_a_signal_of_another_class_is_read_by_its_fields():
    assert signal(Cat | Start, Dog("a")) == Cat("a")


def test_a_member_that_the_reader_does_not_know_is_not_read_as_another():
    with pytest.raises(UnreadableResult, match="Dog is not a member"):
        task_of(Cat | Start).decode_result(task_of(Cat | Dog).encode_result(Dog("a")))


@pytest.mark.parametrize(
    ("old", "new", "value"),
    [
        (Cat | Dog, Cat, Dog("a")),
        (list[Cat | Dog], list[Cat | None], [Cat("a"), Dog("a")]),
        (Card | Cash, Card, Cash()),
    ],
)
def test_a_removed_member_is_not_read_as_the_only_remaining_one(old, new, value):
    with pytest.raises(InvalidArguments, match=f"got {'Cash' if new is Card else 'Dog'}"):
        task_of(new).decode_arguments(task_of(old).payload((value,), {}, {}))
    with pytest.raises(UnreadableResult):
        task_of(new).decode_result(task_of(old).encode_result(value))


def test_a_member_can_be_read_as_its_base_class_or_as_plain_data():
    @dataclass(frozen=True)
    class Pug(Dog):
        pass

    class Named(TypedDict):
        name: str

    stored = task_of(Cat | Pug).encode_result(Pug("a"))
    found = [task_of(each).decode_result(stored) for each in (Dog, Named, dict[str, str])]
    assert found == [Dog("a"), {"name": "a"}, {"name": "a"}]


def test_a_signal_of_another_class_keeps_its_set_fields():
    class Rename(BaseModel):
        name: str = ""
        is_active: bool = True

    assert signal(Change | Cat, Rename(name="a")).model_fields_set == {"name"}


def test_a_signal_has_no_tags_inside_a_model_that_they_would_change():
    class Visit(BaseModel):
        event: Event
        user: UUID | str

    visit = Visit(event=Deleted(), user=UUID(int=1))
    assert described(signal(Visit, visit)) == described(visit)


def test_json_follows_a_discriminator_that_is_a_function():
    class Short(BaseModel):
        kind: str

    class Long(BaseModel):
        kind: str
        text: str = ""

    members = Annotated[Short, pydantic.Tag("short")] | Annotated[Long, pydantic.Tag("long")]
    union = Annotated[members, pydantic.Discriminator(lambda data: data["kind"])]
    assert json_argument(union, {"kind": "long"}) == Long(kind="long")
    assert json_argument(list[union | None], [{"kind": "long"}, None]) == [Long(kind="long"), None]
    with pytest.raises(InvalidArguments, match="'other'"):
        json_argument(union, {"kind": "other"})


def test_a_reordered_or_narrowed_union_reads_the_same_class():
    stored = task_of(Cat | Dog).encode_result(Dog("a"))
    for annotation in (Dog | Start | Cat, Dog):
        assert task_of(annotation).decode_result(stored) == Dog("a")


@pytest.mark.parametrize(
    ("annotation", "data", "expected"),
    [
        (Event, {"kind": "deleted"}, Deleted(kind="deleted")),
        (Start | Cat, {"name": "a"}, Cat("a")),
        (Cat | Dog, {"$type": "Dog", "name": "a"}, Dog("a")),
        (Home, {"pet": {"$type": "Dog", "name": "a"}}, Home(Dog("a"))),
        (Order, {"payment": {"$type": "Cash"}}, Order(payment=Cash())),
        (User, {"id": 3}, User(id=3)),
        (User, {"userId": 3}, User(id=3)),
        (Account, {"in": 3}, Account(3)),
        (Account, {}, Account(0)),
    ],
)
def test_json_selects_a_member_by_its_fields_or_its_name(annotation, data, expected):
    assert described(json_argument(annotation, data)) == described(expected)


@pytest.mark.parametrize("through", [argument, json_argument])
def test_plain_data_that_fits_two_classes_is_rejected(through):
    with pytest.raises(InvalidArguments, match=r"fits both Cat and Dog.*\$type"):
        through(Cat | Dog, {"name": "a"})


@dataclass
class Negation:
    operand: "Negation | Absolute | int"
    kind: Literal["-"]


@dataclass
class Absolute:
    operand: "Negation | Absolute | int"
    kind: Literal["|"]


def test_a_deep_discriminated_union_is_not_decoded_in_exponential_time():
    data, expected = 1, 1
    for _ in range(40):
        data, expected = {"operand": data, "kind": "|"}, Absolute(expected, "|")
    assert json_argument(Absolute, data) == expected


def test_a_wrong_value_in_a_union_is_rejected_with_its_place():
    with pytest.raises(
        InvalidArguments, match="field 'pet': as Dog, in field 'name': Expected `str`"
    ):
        argument(Home, Home(Dog(1)))
    with pytest.raises(InvalidArguments, match="length <= 1"):
        argument(Annotated[list[Cat | Dog], msgspec.Meta(max_length=1)], [Cat("a"), Cat("b")])
    with pytest.raises(InvalidArguments, match="length <= 1"):
        argument(Annotated[list[Change], msgspec.Meta(max_length=1)] | None, [Change(), Change()])
    with pytest.raises(InvalidArguments, match="missing required field `change`"):
        argument(Form | Cat, {"count": 1})


def test_a_subclass_with_more_fields_is_rejected_in_a_union():
    @dataclass(frozen=True)
    class Pug(Dog):
        snores: bool

    with pytest.raises(InvalidArguments, match=r"without \.snores"):
        argument(Cat | Dog, Pug("a", True))


def test_a_union_whose_plain_members_cannot_be_distinguished_is_rejected():
    with pytest.raises(InvalidTask, match="cannot be read"):
        task_of(Cat | Dog | UUID | str).arguments.check()


def test_a_private_attribute_that_would_be_reset_causes_a_warning():
    class Session(BaseModel):
        _tenant: str = ""
        _lock: object = pydantic.PrivateAttr(default_factory=object)

    session = Session()
    argument(Session, session)
    session._tenant = "a"
    with pytest.warns(ArgumentChangedWarning, match=r"another \._tenant"):
        argument(Session, session)


def test_the_hooks_of_the_serializer_take_precedence_for_a_model_in_a_union():
    serializer = MsgpackSerializer(lambda user: user.user_id, lambda kind, number: kind(id=number))
    task = task_of(User | Cat, serializer)
    stored = task.encode_result(User(id=3))
    assert (json_value(stored), task.decode_result(stored)) == (3, User(id=3))


@pytest.mark.parametrize("through", [argument, result])
@pytest.mark.parametrize("alias", [None, "other", AliasPath("outer", "inner")])
def test_one_class_is_read_with_every_combination_of_set_fields(through, alias):
    class Options(BaseModel, populate_by_name=True):
        first: int = Field(1, validation_alias=alias)
        second: int = 2
        nested: Change = Change()

    fields = {"first": 5, "second": 2, "nested": Change(name="a")}
    for size in range(len(fields) + 1):
        for given in combinations(fields.items(), size):
            value = Options(**dict(given))
            assert described(through(Options, value)) == described(value)


def test_a_field_is_read_from_its_serialization_alias():
    class Renamed(BaseModel):
        amount: int = Field(1, serialization_alias="total")

    assert json_argument(Renamed, {"total": 5}) == Renamed(amount=5)
