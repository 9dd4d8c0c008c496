"""Generated models, dataclasses and unions arrive with their classes and their set fields."""

import pytest
from tests.support.state_machine.samples import seeds
from tests.support.values.generated_values import Generator, described

from raftq import App, current

pytestmark = pytest.mark.filterwarnings("error::raftq.ArgumentChangedWarning")


@pytest.mark.parametrize("seed", seeds(12, 40))
def test_a_value_arrives_equal_through_arguments_results_steps_and_signals(seed):
    annotation, make = Generator(seed).any()
    app, arrived = App(), {}

    @app.task(max_attempts=1)
    def relay(value: annotation) -> annotation:
        def produce() -> annotation:
            return value

        arrived["argument"] = value
        arrived["step"] = current().step("produce", produce)  # The second run replays it.
        arrived["signal"] = current().wait_signal("go", type=annotation).value
        return value

    with app.testing() as testing:
        for value in (make() for _ in range(3)):
            arrived.clear()
            job = relay.enqueue(value)
            testing.run_pending()
            job.signal("go", value)
            testing.run_pending()
            arrived["result"] = job.result()
            assert len(arrived) == 4
            for way, found in arrived.items():
                assert described(found) == described(value), way
