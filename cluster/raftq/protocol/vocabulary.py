"""Maps the terms that users know from other task queues to raftq's, for parsing and for errors."""

from collections.abc import Collection, Iterable
from enum import StrEnum
from typing import Final, TypeVar

from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import (
    BINDING_PATTERN,
    NAME_PATTERN,
    TASK_NAME_PATTERN,
    TOPIC_PATTERN,
    WORKER_PATTERN,
    ShownState,
    TaskState,
)

E = TypeVar("E", bound=StrEnum)

PATTERN_WORDS: Final = {
    NAME_PATTERN: "1 to 128 letters (A to Z), digits, '.', '_' or '-', and no spaces",
    TASK_NAME_PATTERN: "1 to 128 printable characters",
    TOPIC_PATTERN: "words between dots, like orders.created, of letters, digits or any of _:@%~-",
    BINDING_PATTERN: "words between dots, like orders.*, where * is one word and # any number",
    WORKER_PATTERN: "1 to 128 letters (A to Z), digits or any of ._:@/-, and no spaces",
}
"""A description of each name pattern, for error messages."""
_STATE_SYNONYMS: Final = {
    **dict.fromkeys(("running", "started", "active"), TaskState.LEASED),
    **dict.fromkeys(("succeeded", "success", "completed"), TaskState.DONE),
    **dict.fromkeys(("canceled", "revoked"), TaskState.CANCELLED),
    "delayed": TaskState.SCHEDULED,
}
_AMBIGUOUS_STATES: Final = {
    **dict.fromkeys(
        ("failed", "failure", "error", "retry", "retrying"),
        "a task without attempts left is 'dead', and one that waits for a retry is 'scheduled'",
    ),
    **dict.fromkeys(
        ("pending", "waiting", "queued"),
        "a task waits as 'ready' for a worker, as 'scheduled' for its time, or as 'blocked'",
    ),
}
"""Ambiguous words. They are rejected instead of guessed, because a filter can cancel tasks."""
_FOREIGN_OPTIONS: Final = {
    "countdown": "delay",
    "eta": "not_before",
    "at": "not_before",
    "tz": "timezone",
    "catch_up": "missed",
    "max_retries": "attempts_max",
    "max_attempts": "attempts_max",
    "max_tries": "attempts_max",
    "retries": "attempts_max",
    "retry": "attempts_max",
    "default_retry_delay": "backoff",
    "retry_backoff": "backoff",
    "retry_delay": "backoff",
    "retry_backoff_max": "backoff",
    "retry_jitter": "backoff",
    "max_backoff": "backoff",
    "autoretry_for": "retry_for",
    "dont_autoretry_for": "fail_on",
    "throws": "fail_on",
    "rate_limit": "rate",
    "state": "states",
    "status": "states",
    "min_backoff": "backoff",
    "time_limit": "timeout",
    "soft_time_limit": "timeout",
    "job_timeout": "timeout",
    "ttl": "expires",
    "max_age": "expires",
    "result_expires": "result_ttl",
    "task_id": "id",
    "job_id": "id",
    "queue_name": "queue",
    "routing_key": "queue",
    "actor_name": "name",
    "description": "name",
}
"""The names of options in Celery, RQ, Dramatiq and others, with their equivalents here."""


def translate_option_name(keyword: str) -> str:
    """Return raftq's name for another task queue's option. Other words are returned unchanged."""
    return _FOREIGN_OPTIONS.get(keyword, keyword)


def one_of(kind: type[E], word: object, what: str = "choice") -> E:
    """Return the enum member with this case-insensitive name, or raise InvalidRequest."""
    try:
        return kind(str(word).strip().lower())
    except ValueError:
        raise InvalidRequest(
            f"{word!r} is not a {what}; expected one of {', '.join(kind)}"
        ) from None


def states_of(texts: Iterable[object]) -> list[TaskState]:
    """Parse state names, separated by commas or spaces; raise InvalidRequest for an unknown one."""
    return list(dict.fromkeys(TaskState(_state(word, [*TaskState])) for word in _words(texts)))


def filter_states_of(texts: Iterable[object], *, is_search: bool = False) -> list[ShownState]:
    """Like `states_of`, but also accept `waiting` and `retrying`, and in a search `failed`."""
    known = [state for state in ShownState if is_search or state is not ShownState.FAILED]
    return list(dict.fromkeys(ShownState(_state(word, known)) for word in _words(texts)))


def _words(texts: Iterable[object]) -> list[str]:
    # An empty string is rejected, because a filter without states would match all tasks.
    return [word for text in texts for word in str(text).replace(",", " ").split() or [""]]


def _state(word: str, known: Collection[str]) -> str:
    state = _STATE_SYNONYMS.get(word.lower(), word.lower())
    if state in known:
        return state
    advice = _AMBIGUOUS_STATES.get(state) or f"expected one of {', '.join(known)}"
    raise InvalidRequest(f"{word!r} is not a state; {advice}")
