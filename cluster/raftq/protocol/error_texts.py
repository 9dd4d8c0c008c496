"""The only module that depends on the wording of raftq's errors.

Every text here is frozen. Either a released node sends it, or it is stored: a rejection by the
state machine has only a code and a message, and a failed step only its error. Other errors are
raised with a `reason`. See docs/decisions/protocol.md.
"""

import re
from enum import StrEnum
from typing import Final
from uuid import UUID


class ErrorReason(StrEnum):
    """Distinguishes errors that share a code. It is sent as the detail `reason`."""

    OTHER_GROUP = "other_group"
    NEEDS_ALL_GROUPS = "needs_all_groups"
    GROUP_CLOSED = "group_closed"
    NEEDS_UPGRADE = "needs_upgrade"
    UNKNOWN_CALL = "unknown_call"
    UNKNOWN_FILTER = "unknown_filter"
    NO_DEBOUNCING = "no_debouncing"
    NO_HISTORY = "no_history"
    STATE_DISPUTED = "state_disputed"
    UNREACHABLE = "unreachable"
    OVERLOADED = "overloaded"
    MEMORY_SHORT = "memory_short"


_REASONS: Final = {
    "invalid_request": {
        "belongs to another group": ErrorReason.OTHER_GROUP,
        # A leader cannot decode the tag of a call that a newer follower has forwarded.
        r"Invalid value \d+ - at `\$\[0\]`$": ErrorReason.UNKNOWN_CALL,
        "unknown field `debounce_key`": ErrorReason.NO_DEBOUNCING,
        "unknown field `(signal|is_waiting|since_ms|until_ms|text|error_group)`"
        "|Invalid enum value '(waiting|retrying)'"
        "|search: Expected `array` of at most length 1[12]": ErrorReason.UNKNOWN_FILTER,
    },
    "conflict": {
        "is spread over several groups": ErrorReason.NEEDS_ALL_GROUPS,
        "this group takes no new tasks": ErrorReason.GROUP_CLOSED,
        "needs every node": ErrorReason.NEEDS_UPGRADE,
        "it is switched off$": ErrorReason.NO_HISTORY,
    },
    "not_ready": {"needs every node": ErrorReason.NEEDS_UPGRADE},
}
_ADVICE_FOR_PROGRAMS: Final = {
    "commit_timeout": "; (repeat|retry) with the same ids",
    "unknown_method": "; there are: .*",
}
_CONSEQUENCES: Final = {
    "supersedes the task; enqueue a new call$": ", which runs all steps again",
    "a new group needs empty data directories$": ", and emptying this cluster deletes its data",
}
CANCELLED_STEP: Final = "cancelled by the task"


def reason_in(code: str, message: str) -> ErrorReason | None:
    """Return the reason of an error that arrived without one, if its message implies one."""
    for pattern, reason in _REASONS.get(code, {}).items():
        if re.search(pattern, message):
            return reason
    return None


def for_people(code: str, message: str) -> str:
    """Return a node's message without the advice that only a program can follow.

    This also adds the consequences that the state machine's frozen advice omits.
    """
    message += "".join(text for end, text in _CONSEQUENCES.items() if re.search(end, message))
    return re.sub(_ADVICE_FOR_PROGRAMS.get(code, ""), "", message)


def group_lacks_queue(message: str) -> bool:
    """Return whether a `Conflict` lasts only until the group gets the queue's settings."""
    return re.search(r" is not spread here \(group \d+\)", message) is not None


def conflicting_task(message: str) -> bytes | None:
    """Return the id that a `Conflict` names as taken by a task with another payload or queue."""
    match = re.search(r"task ([0-9a-f-]{36}) exists with another payload", message)
    return None if match is None else UUID(match[1]).bytes


def was_retried(step_error: str) -> bool:
    """Return whether a failed step was followed by another try within the same attempt."""
    return re.match(r"try \d+ of \d+: ", step_error) is not None
