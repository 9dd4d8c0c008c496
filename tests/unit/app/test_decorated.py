"""Tasks whose functions have decorators that inject arguments."""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Any, Literal
from uuid import UUID

import pytest

from raftq import AmbiguousKeyWarning, App, Secret, current
from raftq.app.errors import InvalidArguments
from raftq.app.serialization import envelope
from raftq.app.tasks.arguments import CallArguments
from raftq.app.tasks.task import Task
from raftq.cli.inputs.call_arguments import as_annotated


@dataclass
class Order:
    """An argument with a type of its own."""

    number: int


class Session:
    """A type that cannot be serialized."""


def giving(*given: object, **named: object) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that injects leading or keyword arguments."""

    def decorate(function: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(function)
        def inner(*args: Any, **kwargs: Any) -> Any:
            return function(*given, *args, **named, **kwargs)

        return inner

    return decorate


def bare(rate, order: Order, *, note: str = "") -> object:  # type: ignore[no-untyped-def]
    return rate, order, note


def typed(rate: float, order: Order, *, note: str = "") -> object:
    return rate, order, note


def with_session(session: Session, order: Order, *, note: str = "") -> object:
    return session, order, note


def with_named_rate(order: Order, *, rate: float, note: str = "") -> object:
    return rate, order, note


def called(task: Task[..., Any], *args: object, **kwargs: object) -> object:
    """Return what a worker would get for a call."""
    task.validate()
    found, named = task.decode_arguments(task.payload(args, kwargs, {}))
    return task.function(*found, **named)


@pytest.mark.parametrize(
    ("function", "given", "named"),
    [
        (bare, (0.5,), {}),
        (typed, (0.5,), {}),
        (with_session, (0.5,), {}),
        (with_named_rate, (), {"rate": 0.5}),
    ],
)
def test_a_decorator_may_inject_arguments(
    function: Callable[..., object], given: tuple[object, ...], named: dict[str, object]
) -> None:
    task: Task[..., Any] = App().task(giving(*given, **named)(function))
    assert called(task, Order(7)) == (0.5, Order(7), "")
    assert called(task, order=Order(7), note="x") == (0.5, Order(7), "x")
    with pytest.raises(InvalidArguments):
        task.payload((Order(7), 1, 2, 3), {}, {})


def test_a_pass_through_decorator_preserves_types() -> None:
    def find(key: UUID, limit: int = 3) -> object:
        return key, limit

    task: Task[..., Any] = App().task(giving()(find))
    assert called(task, UUID(int=1)) == (UUID(int=1), 3)
    with pytest.raises(InvalidArguments, match="'limit'"):
        task.payload((UUID(int=1), "x"), {}, {})


def test_an_explicit_wrapper_signature_is_used() -> None:
    def add(first: int, second: int) -> int:
        return first + second

    @functools.wraps(add)
    def inner(second: int) -> int:
        return add(40, second)

    task: Task[..., Any] = App().task(inner)
    assert called(task, 2) == 42
    with pytest.raises(InvalidArguments):
        task.payload((1, 2), {}, {})


KEY = UUID(int=1)
PASSWORD = "example-password"
FIRST, KEYWORD = giving("db"), giving(session="db")


def stacked(function):
    return giving("tenant")(giving()(KEYWORD(function)))


def declare(decorator, parameters, **options):
    """Return a task with these parameters, which returns what it has received."""
    names = {**globals(), "Path": Path, "Literal": Literal}
    exec(f"def function({parameters}): return repr(locals())", names)
    return App().task(**options)(decorator(names["function"]))


@pytest.mark.parametrize(
    ("decorator", "parameters", "args", "kwargs"),
    [
        (KEYWORD, "user: int, amount: float, session", (17, 2.5), {}),
        (KEYWORD, "user: int, amount: float, session", (), {"user": 17, "amount": 2.5}),
        (KEYWORD, "user, amount: float, session", (17, 2.5), {}),
        (KEYWORD, "user: int, session: float", (17,), {}),
        (KEYWORD, "user, session: Session", (17,), {}),
        (KEYWORD, "order: Order, session: Session", (Order(7),), {}),
        (KEYWORD, "order: Order, session: Session | None = None", (Order(7),), {}),
        (KEYWORD, "key: UUID, session, order: Order", (KEY,), {"order": Order(7)}),
        (KEYWORD, "key: UUID, session: str", (KEY,), {}),
        (FIRST, "session: Path, name", ("a",), {}),
        (FIRST, "session: str, file: Path, note", (Path("a"), "b"), {}),
        (FIRST, "session: str, key: UUID", (KEY,), {}),
        (FIRST, "session: UUID, name: str", (str(KEY),), {}),
        (FIRST, "session, amount: float, user: int = 0", (2.5, 17), {}),
        (FIRST, "session: Session, key: UUID, limit: int = 0", (KEY, 3), {}),
        (FIRST, "session, *orders: Order", (Order(1), Order(2)), {}),
        (stacked, "tenant, key: UUID, user: int, session", (KEY, 17), {}),
    ],
)
def test_a_task_receives_what_a_direct_call_would(decorator, parameters, args, kwargs):
    task = declare(decorator, parameters)
    assert called(task, *args, **kwargs) == task(*args, **kwargs)


@pytest.mark.parametrize("session", ["session", "session: str"])
def test_a_string_is_converted_after_a_leading_session(session):
    task = declare(FIRST, f"{session}, note, key: UUID")
    assert called(task, "a", str(KEY)) == task("a", KEY)


def test_a_session_without_a_type_does_not_turn_validation_off():
    with pytest.raises(InvalidArguments, match="'order'"):
        called(declare(FIRST, "session, order: Order"), "7")


def test_a_json_call_is_decoded_by_the_annotations_that_accept_it():
    task = declare(KEYWORD, "note, order: Order, session")
    stored = [*map(task.serializer.encode, ["a", {"number": 7}])]
    assert task._arguments.decode(CallArguments(stored, {}), is_json=True) == (["a", Order(7)], {})


def test_a_complete_call_is_validated_by_the_declared_signature():
    task = declare(giving(), "key: UUID, note: str = ''")
    assert called(task, str(KEY)) == task(KEY)
    with pytest.raises(InvalidArguments, match=r"'key'.*by keyword"):
        called(task, "no UUID")


@pytest.mark.parametrize("names", ["", "amount session"])
def test_a_call_from_an_older_producer_is_not_converted(names):
    task = declare(KEYWORD, "user: int, amount: float, session")
    assert (
        repr(task._arguments.decode(CallArguments([b"\x11", b"\x02"], {}), names=names))
        == "([17, 2], {})"
    )


def test_a_call_for_another_version_is_not_passed_on_undecoded():
    payload = declare(FIRST, "session, order: str").payload(("7",), {}, {})
    with pytest.raises(InvalidArguments, match="'order'"):
        declare(FIRST, "session, order: Order").decode_arguments(payload)


def renaming(function):
    return functools.wraps(function)(lambda name, word: function(name, word))


def with_option(function):
    return functools.wraps(function)(lambda *args, retries=3: function(*args))


def consuming(function):
    return functools.wraps(function)(lambda tenant, *args: function(*args))


@pytest.mark.parametrize(
    ("decorator", "parameters", "masked"),
    [
        (KEYWORD, "user: str, password: Secret[str], session", {0, 1}),
        (KEYWORD, "user: str, password: Secret[str], *, session", {1}),
        (FIRST, "session, user: str, password: Secret[str]", {1}),
        (FIRST, "session: str, user: str, password: Secret[str] = ''", {1}),
        (stacked, "tenant, user, password: Secret[str], session=None", {0, 1}),
        (with_option, "user: str, password: Secret[str]", {1}),
        (renaming, "user: str, password: Secret[str]", {0, 1}),
        (consuming, "password: Secret[str], note=''", {0, 1}),
    ],
)
def test_every_argument_that_may_be_secret_is_masked(decorator, parameters, masked):
    task = declare(decorator, parameters)
    packed = envelope.unpack(task.payload(("ada", PASSWORD), {}, {}))
    assert set(packed.extras.secret) == masked
    assert task._read(packed).secrets.text(PASSWORD) == "***"


def test_an_error_does_not_quote_a_possible_secret():
    task = declare(FIRST, "session: Literal['db'], password: Secret[str] = ''")
    with pytest.raises(InvalidArguments, match="by keyword") as raised:
        called(task, PASSWORD)
    assert PASSWORD not in str(raised.value)
    assert called(task, password=PASSWORD) == task(PASSWORD)


def key_of(task, *args, **kwargs):
    return task.draft(*args, **kwargs)._new_task.options.unique_key


@pytest.mark.parametrize(
    ("decorator", "parameters"),
    [
        (KEYWORD, "user, note, session"),
        (KEYWORD, "user: str, note: Secret[str], session"),
        (FIRST, "session, user, note"),
        (FIRST, "session, user, note: Secret[str]"),
        (FIRST, "session: str, user, note"),
        (FIRST, "session, user: str, note: Secret[str]"),
        (FIRST, "session: Session, user: str, note: Secret[str] = ''"),
    ],
)
@pytest.mark.filterwarnings("ignore::raftq.AmbiguousKeyWarning")
def test_a_key_has_the_argument_that_it_names(decorator, parameters):
    assert key_of(declare(decorator, parameters, unique_key="{user}"), "ada", "x") == "ada"


def test_an_ambiguous_key_is_logged(caplog):
    task = declare(FIRST, "session, user, note", unique_key="{user}", name="keyed")
    assert key_of(task, user="ada", note="x") == "ada" and not caplog.messages
    with pytest.warns(AmbiguousKeyWarning):
        assert key_of(task, "ada", "x") == "ada" and caplog.messages == ["key_ambiguous"]


@pytest.mark.parametrize(
    ("decorator", "parameters"),
    [
        (FIRST, "tenant: str, user: str, password: Secret[str] = ''"),
        (consuming, "password: Secret[str], user=''"),
    ],
)
def test_the_key_of_a_call_that_looks_complete_has_no_secret(decorator, parameters):
    with pytest.warns(AmbiguousKeyWarning) as caught:
        key = key_of(declare(decorator, parameters, unique_key="{user}"), "ada", PASSWORD)
    assert PASSWORD not in f"{key} {caught[0].message}"


@pytest.mark.parametrize(
    ("decorator", "parameters", "args"),
    [
        (giving(), "team: str, user: str", ("sales", "ada")),
        (FIRST, "tenant: str, user: str, reason", ("ada", "payment")),
    ],
)
def test_a_digest_stands_for_the_key_of_earlier_releases(decorator, parameters, args):
    task = declare(decorator, f"{parameters}, token: Secret[str] = ''", unique_key="{user}")
    with pytest.warns(AmbiguousKeyWarning):
        assert key_of(task, *args) == sha256(b"ada").hexdigest()


@pytest.mark.parametrize(
    ("parameters", "args", "kwargs"),
    [
        ("user, team, session", ("ada", "sales"), {}),  # 0.2.0 found no user.
        ("team: int, user: str, session", (7, "ada"), {}),  # It rejected 7 as the user.
        ("team: UUID, user: str, session", (UUID(int=7), "ada"), {}),  # It converted the team.
        ("user, team, session", ("ada",), {"team": "sales"}),  # It required the session.
    ],
)
def test_a_call_that_no_release_ran_correctly_gets_no_digest(parameters, args, kwargs):
    def decorator(function):
        return functools.wraps(function)(lambda x, *a, **k: function(x, *a, session="db", **k))

    parameters += ", token: Secret[str] = ''"
    with pytest.raises(InvalidArguments, match=r"may contain a secret.*injected"):
        key_of(declare(decorator, parameters, unique_key="{user}"), *args, **kwargs)
    task = declare(decorator, parameters, unique_key="{user}", injected=["session"], consumed=[])
    assert key_of(task, *args, **kwargs) == "ada"


@pytest.mark.parametrize("session", ["session", "session: str"])
def test_a_key_that_may_be_a_secret_is_hidden(session):
    task = declare(KEYWORD, f"password: Secret[Any], user, {session}", unique_key="{user}")
    with pytest.warns(AmbiguousKeyWarning):
        assert PASSWORD not in key_of(task, PASSWORD, "ada")
    assert key_of(task, PASSWORD, user="ada") == "ada"


@pytest.mark.parametrize(
    ("decorator", "parameters"),
    [(KEYWORD, "order: Order, note: str, session"), (FIRST, "session, order: Order, note: str")],
)
def test_chains_steps_and_the_command_line_use_the_right_annotations(decorator, parameters):
    task = declare(decorator, parameters)
    expected = task(Order(7), "1")

    @task.app.durable
    def load() -> Order:
        assert current().step("decorated", task.function, Order(7), "1") == expected
        return Order(7)

    with task.app.testing() as testing:
        job = task.app.chain(load.s(), task.s("1")).enqueue()
        testing.run_pending()
        assert job.result() == expected
    assert as_annotated(task._arguments, ['{"number": 7}', "1"], {}) == ((Order(7), "1"), {})


def test_the_items_of_a_batch_keep_their_annotation():
    app = App()

    @app.batch(queue="orders")
    @KEYWORD
    def numbers(orders: list[Secret[Order]], session) -> list[int]:
        return [order.number for order in orders]

    with app.testing() as testing:
        job = numbers.enqueue(Order(7))
        testing.run_pending()
        assert job.result() == 7
    assert numbers._arguments.secret_places(CallArguments([Order(7)], {})) == [0]
