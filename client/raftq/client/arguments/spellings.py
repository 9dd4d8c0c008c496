"""Options with two spellings: the documented `max_attempts` and the released `attempts_max`.

The released spelling is also the name of the field on the wire and in JSON.
"""

from collections.abc import Mapping
from typing import Any, Final, TypeVar

from raftq.protocol.errors import InvalidRequest

T = TypeVar("T")

DOCUMENTED_SPELLINGS: Final = {
    f"{name}_max": f"max_{name}"
    for name in ("attempts", "crashes", "tasks", "payload_bytes", "count")
}
RELEASED_SPELLINGS: Final = {new: old for old, new in DOCUMENTED_SPELLINGS.items()}


def one_spelling(keyword: str, value: T | None, released_value: T | None) -> T | None:
    """Return the value that was given under either spelling of a documented keyword."""
    if value is not None and released_value is not None:
        raise _both_given(keyword)
    return released_value if value is None else value


def reject_both_spellings(keywords: Mapping[str, Any]) -> None:
    """Raise InvalidRequest if an option is present under both of its spellings."""
    for keyword in keywords:
        if RELEASED_SPELLINGS.get(keyword) in keywords:
            raise _both_given(keyword)


def _both_given(keyword: str) -> InvalidRequest:
    return InvalidRequest(
        f"{RELEASED_SPELLINGS[keyword]} is the old name of {keyword}; pass only {keyword}"
    )
