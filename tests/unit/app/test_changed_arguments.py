"""Testing mode warns about a step that changes its argument, because a replay loses the change."""

import io
from dataclasses import dataclass, field

import pytest

from raftq import App, current


@dataclass
class Order:
    cents: float = float("nan")
    lines: dict = field(default_factory=lambda: {"tea": [1]})
    log: object = field(default_factory=io.StringIO)

    def redeem(self):
        self.cents = 8_000


@pytest.mark.parametrize(
    ("call", "argument"),
    [
        (lambda step, order: step("a", Order.redeem, order), 1),
        (lambda step, order: step("a", order.redeem), "self"),
        (lambda step, order: step("a", lambda of: of[0].lines["tea"].pop(), of=[order]), "of"),
        (lambda step, order: step("a", lambda x: x.log.write("a connection"), order), None),
    ],
)
def test_only_a_change_of_data_is_reported(call, argument, caplog):
    app = App()

    @app.durable
    def task():
        order = Order()
        order.lines["cycle"] = order
        call(current().step, order)

    with app.testing() as testing:
        task.enqueue()
        testing.run_pending()
    expected = [("step_changed_argument", argument)] if argument else []
    assert [(record.message, record.argument) for record in caplog.records] == expected
