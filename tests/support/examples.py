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
    return [first, *marked(pytest.mark.slow, others)]


def marked(mark, cases):
    """Return the cases of a test, each with a mark."""
    spread = (case if isinstance(case, tuple) else (case,) for case in cases)
    return [pytest.param(*values, marks=mark) for values in spread]
