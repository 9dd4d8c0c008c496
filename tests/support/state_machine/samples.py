"""Splits an expensive random test into a fixed sample and a longer run for `make test-all`."""

import pytest
from hypothesis import given, settings
from tests.support.examples import examples


def sample_of(cases, sample, others=pytest.mark.extended):
    """Return the parameters of a test, with the mark `others` on those outside the sample."""
    assert all(case in cases for case in sample), "the sample has an unknown case"
    return [case if case in sample else pytest.param(case, marks=others) for case in cases]


def seeds(sample, total, others=pytest.mark.extended):
    """Return `total` seeds, of which the first `sample` are unmarked."""
    return sample_of(range(total), range(sample), others)


def example_counts(sample, total):
    """Run a test with two values of `max_examples`, both scaled by `examples`."""
    counts = [
        pytest.param(examples(sample), id="sample"),
        pytest.param(examples(total), id="all", marks=pytest.mark.extended),
    ]
    return pytest.mark.parametrize("max_examples", counts)


def given_sample(*strategies, sample, total):
    """Combine `given` and `example_counts`, for a test without fixtures."""

    def decorate(body):
        @example_counts(sample, total)
        def test(max_examples):
            settings(max_examples=max_examples, deadline=None)(given(*strategies)(body))()

        return test

    return decorate
