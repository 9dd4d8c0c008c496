"""Methods and other callables as tasks: they work, or their declaration explains what to do."""

from dataclasses import dataclass
from functools import cached_property, partial, partialmethod, wraps

import pytest

from raftq import App, InvalidTask


def traced(function):
    @wraps(function)
    def wrapper(*args, **kwargs):
        return function(*args, **kwargs)

    return wrapper


@pytest.mark.parametrize("order", [lambda *both: both, lambda *both: both[::-1]])
def test_a_static_method_is_a_task_in_either_order(order):
    app = App()
    (task_above, task_below) = order(app.task, staticmethod)
    (batch_above, batch_below) = order(app.batch(), staticmethod)

    class Mailer:
        @app.schedule(every="1h", args=["a"])
        @task_above
        @task_below
        def send(address: str) -> str:
            return address

        @task_above
        @task_below
        async def asend(address: str) -> str:
            return address

        @batch_above
        @batch_below
        async def measure(texts: list[str]) -> list[int]:
            return [len(text) for text in texts]

    assert Mailer.send("a") == Mailer().send("a") == "a"
    assert Mailer.asend.execution == Mailer.measure.execution == "async"
    assert list(app.schedules) == ["send"]
    with app.testing() as testing:
        jobs = [task.enqueue("ab") for task in (Mailer().send, Mailer.asend, Mailer.measure)]
        testing.run_pending()
        assert app.gather(jobs) == ["ab", "ab", 2]


class Mailer:
    def __init__(self, sender="ada"):
        self.sender = sender

    def __call__(self, address): ...

    def send(self, address: str) -> str:
        return f"{self.sender} to {address}"

    @traced
    def wrapped(self, address: str) -> str:
        return address

    @classmethod
    async def kind(cls, address: str) -> str:
        return cls.__name__


@pytest.mark.parametrize("decorator", [lambda app: app.task, lambda app: app.batch()])
@pytest.mark.parametrize(
    ("given", "advice"),
    [
        (Mailer.send, "@staticmethod"),
        (Mailer.wrapped, "@staticmethod"),
        (vars(Mailer)["kind"], "@staticmethod"),  # The task's decorator is above @classmethod.
        (vars(Mailer)["kind"].__func__, "@staticmethod"),  # It is below.
        (partial(print, 1), "pass the arguments to enqueue"),
        (partialmethod(Mailer.send, "a"), "pass the arguments to enqueue"),
        (Mailer(), "a function that calls it"),
        (cached_property(Mailer.send), "must be a function"),
    ],
)
def test_what_a_worker_cannot_call_is_rejected_at_its_declaration(decorator, given, advice):
    app = App()
    with pytest.raises(InvalidTask, match=advice):
        decorator(app)(given)
    assert not app.tasks


def test_a_bound_method_is_a_task():
    app = App()
    tasks = [app.task(each) for each in (Mailer("bob").send, Mailer().wrapped, Mailer.kind)]
    with app.testing() as testing:
        jobs = [task.enqueue("eve") for task in tasks]
        testing.run_pending()
        assert app.gather(jobs) == ["bob to eve", "eve", "Mailer"]


@dataclass
class Order:
    number: int

    def ship(self: "Order") -> int:
        return self.number


def test_an_annotated_self_is_an_ordinary_argument():
    app = App()
    ship = app.task(Order.ship)
    with app.testing() as testing:
        ship.enqueue(Order(7))
        assert testing.run_one().result == 7
