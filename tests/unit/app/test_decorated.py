"""Tasks whose functions have decorators that inject arguments."""

import functools
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from uuid import UUID

import pytest

from raftq.app.errors import InvalidArguments
from raftq.app.tasks.task import Task
from raftq.worker import App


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
