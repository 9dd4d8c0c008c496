"""Generated durable tasks follow the old or the new program when their code changes."""

import pytest
from tests.support.deployment_oracle import generation, trial
from tests.support.deployment_oracle.examples import EXAMPLES
from tests.support.deployment_oracle.mutations import MUTATIONS
from tests.support.oracle.interpreter import Violation
from tests.support.state_machine.samples import seeds


@pytest.mark.parametrize("seed", seeds(sample=2, total=10))
def test_generated_deployments_follow_the_rules(seed):
    for deployment in generation.sample(seed, 40):
        trial.run(deployment)


@pytest.mark.parametrize("name", EXAMPLES)
def test_examples_follow_the_rules(name):
    trial.run(EXAMPLES[name])


@pytest.mark.extended
@pytest.mark.parametrize("name", MUTATIONS)
def test_the_oracle_fails_only_while_a_rule_is_disabled(name):
    mutation = MUTATIONS[name]
    trial.run(mutation.deployment)
    with mutation.apply(), pytest.raises(Violation):
        trial.run(mutation.deployment)
