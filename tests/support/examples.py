"""How many examples a property test tries.

Each test names the number that fits into the time of an ordinary run; a profile multiplies all of
them: `pytest tests/property --hypothesis-profile=thorough`.
"""

import pytest
from hypothesis import settings

_USUAL = 100
"""Examples of Hypothesis itself where nobody says otherwise."""


def examples(usual: int) -> int:
    """Return how many examples a test tries that usually tries so many."""
    return max(1, usual * settings().max_examples // _USUAL)


def variants(first, *others):
    """Return the cases of a slow test: `make test` runs the first, `make test-variants` others."""
    spread = (each if isinstance(each, tuple) else (each,) for each in others)
    return [first, *(pytest.param(*each, marks=pytest.mark.variant) for each in spread)]
