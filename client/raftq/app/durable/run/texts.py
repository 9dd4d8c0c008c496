"""The size limits of the strings that a run stores or reports."""

from collections.abc import Iterable
from typing import Final

from raftq.protocol import limits

_NAMES_SHOWN_MAX: Final = 3


def shortened(text: str) -> str:
    """Return a string as the cluster accepts it with a failure: truncated, and valid UTF-8."""
    truncated = text[: limits.STEP_ERROR_CHARACTERS_MAX]
    # A lone surrogate, as in an undecodable file name, cannot be sent as UTF-8. It becomes "?".
    return truncated.encode(errors="replace").decode()


def listed_names(names: Iterable[str]) -> str:
    """List the first distinct names for a message, as in "'a', 'b', 'c' and 2 more"."""
    distinct = list(dict.fromkeys(names))
    shown = ", ".join(map(repr, distinct[:_NAMES_SHOWN_MAX]))
    hidden_count = len(distinct) - _NAMES_SHOWN_MAX
    return f"{shown} and {hidden_count} more" if hidden_count > 0 else shown
