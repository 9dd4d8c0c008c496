"""People's words and ours, for every way in: states, options of other task queues, names."""

from collections.abc import Iterable
from enum import StrEnum
from typing import Final, TypeVar

from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import (
    BINDING_PATTERN,
    NAME_PATTERN,
    TASK_NAME_PATTERN,
    TOPIC_PATTERN,
    WORKER_PATTERN,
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
"""What a name of each pattern has."""
_SAME_STATES: Final = {
    **dict.fromkeys(("running", "started", "active"), TaskState.LEASED),
    **dict.fromkeys(("succeeded", "success", "completed"), TaskState.DONE),
    **dict.fromkeys(("canceled", "revoked"), TaskState.CANCELLED),
    "delayed": TaskState.SCHEDULED,
}
_UNCLEAR_STATES: Final = {
    **dict.fromkeys(
        ("failed", "failure", "error", "retry", "retrying"),
        "a task that failed for good is 'dead', one that waits for a retry 'scheduled'",
    ),
    **dict.fromkeys(
        ("pending", "waiting", "queued"),
        "a task waits as 'ready' for a worker, as 'scheduled' for its time, or as 'blocked'",
    ),
}
"""Words for more than one state. They are not guessed at, because filters also cancel."""
_ELSEWHERE: Final = {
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
"""What options are called in Celery, RQ, Dramatiq and others, and here."""


def own_word(keyword: str) -> str:
    """Return what an option of another task queue is called here; any other word as it is."""
    return _ELSEWHERE.get(keyword, keyword)


def one_of(kind: type[E], word: object, what: str = "choice") -> E:
    """Return the member that a word names, in any case; raise InvalidRequest if there is none."""
    try:
        return kind(str(word).strip().lower())
    except ValueError:
        raise InvalidRequest(f"{word!r} is no {what}; there are {', '.join(kind)}") from None


def states_of(texts: Iterable[object]) -> list[TaskState]:
    """Return the states that words name, each once; a text may have several.

    Raises:
        InvalidRequest: A word is no state; the text has the right one.
    """
    # An empty text stays, and is refused: without any state a filter would match all tasks.
    words = [word for text in texts for word in str(text).replace(",", " ").split() or [""]]
    return list(dict.fromkeys(map(_state, words)))


def _state(word: str) -> TaskState:
    if advice := _UNCLEAR_STATES.get(word.lower()):
        raise InvalidRequest(f"{word!r} is no state; {advice}")
    return _SAME_STATES.get(word.lower()) or one_of(TaskState, word, "state")
