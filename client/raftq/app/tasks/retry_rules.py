"""The `retry_for` and `fail_on` options, which select the exceptions that are retried."""

from dataclasses import dataclass
from typing import Final, TypeAlias, cast

from raftq.app.errors import (
    DoNotRetry,
    InvalidStep,
    InvalidTask,
    RetryLater,
    UnstorableResult,
    WaitTimeout,
)

Exceptions: TypeAlias = type[BaseException] | tuple[type[BaseException], ...]
_FINAL: Final = (DoNotRetry, UnstorableResult, InvalidStep, WaitTimeout)


@dataclass(frozen=True, slots=True)
class RetryRules:
    retry_for: tuple[type[BaseException], ...] | None = None
    """Only these exceptions are retried. None retries all of them."""
    fail_on: tuple[type[BaseException], ...] = ()
    """These exceptions are never retried, even if they match `retry_for`."""

    @classmethod
    def of(cls, retry_for: Exceptions | None, fail_on: Exceptions) -> "RetryRules":
        only = None if retry_for is None else _classes("retry_for", retry_for)
        return cls(only, _classes("fail_on", fail_on))

    def is_final(self, error: BaseException) -> bool:
        """Return whether an exception makes the task dead immediately."""
        if isinstance(error, self.fail_on):
            return True
        return self.retry_for is not None and not isinstance(error, self.retry_for)


ALWAYS: Final = RetryRules()


def _classes(name: str, given: Exceptions) -> tuple[type[BaseException], ...]:
    classes = given if isinstance(given, tuple) else (given,)
    for each in cast("tuple[object, ...]", classes):
        if not (isinstance(each, type) and issubclass(each, BaseException)):
            raise InvalidTask(
                f"{name} has {each!r}, which is not an exception class; write for example "
                f"{name}=(ConnectionError, TimeoutError)"
            )
    return classes


def terms(error: BaseException, retrying: RetryRules = ALWAYS) -> tuple[int | None, bool]:
    """Return the retry delay in milliseconds for an exception, and whether the failure is final."""
    if isinstance(error, RetryLater):
        return error.delay_ms, False
    return None, isinstance(error, _FINAL) or retrying.is_final(error)
