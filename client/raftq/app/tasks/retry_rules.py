"""Which exceptions are retried, by the options `retry_for` and `fail_on`, and after what delay."""

import random
from dataclasses import dataclass
from typing import Final, TypeAlias, cast

from raftq.app.errors import CodecError, InvalidTask, RetryLater
from raftq.app.errors.groups import is_never_retried, paths
from raftq.protocol.options import Backoff

Exceptions: TypeAlias = type[BaseException] | tuple[type[BaseException], ...]


@dataclass(frozen=True, slots=True)
class RetryRules:
    retry_for: tuple[type[BaseException], ...] | None = None
    """Only these exceptions are retried. None retries all of them."""
    fail_on: tuple[type[BaseException], ...] = ()
    """These exceptions are never retried, even if they match `retry_for`."""

    @classmethod
    def of(cls, retry_for: Exceptions | None, fail_on: Exceptions) -> RetryRules:
        only = None if retry_for is None else _classes("retry_for", retry_for)
        return cls(only, _classes("fail_on", fail_on))

    def is_final(self, error: BaseException) -> bool:
        """Return whether an exception, or any exception in a group, makes the task dead at once."""
        return any(self._is_final(path) for path in paths(error))

    def _is_final(self, path: tuple[BaseException, ...]) -> bool:
        """Classify one exception. A class that matches a group around it also matches it."""

        def matches(classes: Exceptions) -> bool:
            return any(isinstance(link, classes) for link in path)

        if matches((RetryLater, CodecError)):
            return False
        if any(map(is_never_retried, path)) or matches(self.fail_on):
            return True
        return self.retry_for is not None and not matches(self.retry_for)


ALWAYS: Final = RetryRules()


def _classes(name: str, given: Exceptions) -> tuple[type[BaseException], ...]:
    classes = given if isinstance(given, tuple) else (given,)
    for kind in cast("tuple[object, ...]", classes):
        if not (isinstance(kind, type) and issubclass(kind, BaseException)):
            raise InvalidTask(
                f"{name} has {kind!r}, which is not an exception class; write for example "
                f"{name}=(ConnectionError, TimeoutError)"
            )
    return classes


def terms(error: BaseException, retrying: RetryRules = ALWAYS) -> tuple[int | None, bool]:
    """Return the retry delay in milliseconds for an exception, and whether the failure is final.

    A group is retried only if each of its exceptions would be, after the longest requested delay.
    """
    if retrying.is_final(error):
        return None, True
    requests = [link for path in paths(error) for link in path if isinstance(link, RetryLater)]
    delays_ms = [request.delay_ms for request in requests if request.delay_ms is not None]
    return max(delays_ms, default=None), False


def pause_ms(backoff: Backoff, attempt: int) -> int:
    """Return the delay after a failed attempt, shortened by a random part of the jitter.

    The cluster computes a task's or a queue's own backoff. The App's default is not sent with each
    task, because tasks without options take less memory in the cluster.
    """
    pause = backoff.pause_ms(attempt)
    return pause - int(pause * backoff.jitter_percent / 100 * random.random())
