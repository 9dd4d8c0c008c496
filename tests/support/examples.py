"""Scales the number of examples of the property tests.

Each test specifies the number that fits into a normal run, and a profile multiplies all of them:
`pytest tests/property --hypothesis-profile=thorough`.
"""

import pytest
from hypothesis import settings

_USUAL = 100
"""The default number of examples in Hypothesis."""


def examples(usual: int) -> int:
    return max(1, usual * settings().max_examples // _USUAL)


def variants(first, *others):
    """Return the cases of a slow test: `make test` runs the first, `make test-slow` the rest."""
    spread = (each if isinstance(each, tuple) else (each,) for each in others)
    return [first, *(pytest.param(*each, marks=pytest.mark.slow) for each in spread)]
