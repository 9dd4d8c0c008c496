"""The retries, the time limit and the former name of a step, which `run.options(…)` specifies."""

from dataclasses import dataclass
from typing import Final

from raftq.app.errors import InvalidStep, TimeLimitExceeded
from raftq.app.tasks.backoff import pause_ms
from raftq.app.tasks.retry_rules import ALWAYS, Exceptions, RetryRules, terms
from raftq.client.arguments.rates import BackoffText, backoff_of
from raftq.client.arguments.task_options import above_zero, read_option
from raftq.client.arguments.times import Duration, milliseconds
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.options import Backoff


@dataclass(frozen=True, slots=True)
class StepPolicy:
    attempts_max: int | None = None
    """None lets the first exception reach the task, which may then be retried as a whole."""
    backoff: Backoff | None = None
    timeout_seconds: float | None = None
    retrying: RetryRules = ALWAYS
    formerly: str = ""

    @classmethod
    def of(
        cls,
        max_attempts: int | None,
        backoff: BackoffText | None,
        timeout: Duration | None,
        retry_for: Exceptions | None,
        fail_on: Exceptions,
        default_backoff: Backoff | None,
        formerly: str,
    ) -> "StepPolicy":
        """Validate the options, or raise InvalidStep."""
        if max_attempts is None and (backoff is not None or retry_for is not None or fail_on):
            raise InvalidStep("the retries of a step need max_attempts, such as max_attempts=5")
        limit = limits.STEP_FAILURES_MAX
        if max_attempts is not None and (
            type(max_attempts) is not int or not 1 <= max_attempts <= limit
        ):
            raise InvalidStep(
                f"max_attempts is {max_attempts!r}; it must be a whole number, 1 to {limit}"
            )
        try:
            return cls(
                max_attempts,
                default_backoff if backoff is None else backoff_of(backoff),
                None if timeout is None else read_option("timeout", timeout, _seconds),
                RetryRules.of(retry_for, fail_on),
                formerly,
            )
        except InvalidRequest as error:
            raise InvalidStep(error.message) from None

    def delay_ms(self, error: Exception, tries: int) -> int | None:
        """Return the delay after this many failed tries, or None if the step is not tried again."""
        requested_ms, is_final = terms(error, self.retrying)
        if is_final or isinstance(error, TimeLimitExceeded) or tries >= (self.attempts_max or 1):
            return None
        if requested_ms is None:
            return pause_ms(self.backoff or Backoff(), tries)
        return min(requested_ms, limits.DELAY_MS_MAX)


NO_OPTIONS: Final = StepPolicy()


def _seconds(timeout: Duration) -> float:
    timeout_ms: int = above_zero(milliseconds(timeout))
    return timeout_ms / 1_000
