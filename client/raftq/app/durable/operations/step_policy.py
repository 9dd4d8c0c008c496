"""The retries, the time limit and the former name of a step, from `run.options(…)`."""

from typing import Final

from raftq.app.errors import InvalidStep, TimeLimitExceeded
from raftq.app.tasks.retry_rules import Exceptions, RetryRules, pause_ms, terms
from raftq.client.arguments.rates import BackoffText, backoff_of
from raftq.client.arguments.task_options import above_zero, read_option
from raftq.client.arguments.times import Duration, milliseconds
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.options import Backoff


class StepPolicy:
    """The validated options of a step, which decide whether and when it is tried again."""

    def __init__(
        self,
        max_attempts: int | None = None,
        backoff: BackoffText | None = None,
        timeout: Duration | None = None,
        retry_for: Exceptions | None = None,
        fail_on: Exceptions = (),
        default_backoff: Backoff | None = None,
        formerly: str = "",
    ) -> None:
        """Validate the arguments of `run.options`, or raise InvalidStep.

        Args:
            retry_for: The exceptions after which the step is tried again.
            fail_on: The exceptions after which the step is not tried again.
            default_backoff: Applies if `backoff` is None.
            formerly: The step's name before it was renamed, or "".
        """
        has_retry_options = backoff is not None or retry_for is not None or bool(fail_on)
        if max_attempts is None and has_retry_options:
            raise InvalidStep("the retries of a step need max_attempts, such as max_attempts=5")
        if max_attempts is not None:
            _raise_if_max_attempts_is_invalid(max_attempts)
        self.tries_max: Final = max_attempts
        """None lets the first exception reach the task, which may then be retried as a whole."""
        self.formerly: Final = formerly
        try:
            self.backoff: Final = default_backoff if backoff is None else backoff_of(backoff)
            self.timeout_seconds: Final[float | None] = (
                None if timeout is None else read_option("timeout", timeout, _positive_seconds)
            )
            self._retry_rules: Final = RetryRules.of(retry_for, fail_on)
        except InvalidRequest as error:
            raise InvalidStep(error.message) from None

    @property
    def has_retries(self) -> bool:
        """Whether the step's function may be tried more than once."""
        return self.tries_max is not None and self.tries_max > 1

    def retry_delay_ms(self, error: Exception, failed_try_count: int) -> int | None:
        """Return the delay before a failed step's next try, or None if it gets no other try.

        Args:
            failed_try_count: How many tries have failed, including the one that raised `error`.
        """
        # A `RetryLater` error may request its own delay. An error is final if it is listed in
        # `fail_on`, or is missing from `retry_for`.
        requested_delay_ms, is_error_final = terms(error, self._retry_rules)
        has_tries_left = self.tries_max is not None and failed_try_count < self.tries_max
        is_time_limit_of_task = isinstance(error, TimeLimitExceeded)
        if is_error_final or is_time_limit_of_task or not has_tries_left:
            return None
        if requested_delay_ms is not None:
            return min(requested_delay_ms, limits.DELAY_MS_MAX)
        return pause_ms(self.backoff or Backoff(), failed_try_count)


def _raise_if_max_attempts_is_invalid(max_attempts: object) -> None:
    limit = limits.STEP_FAILURES_MAX
    if type(max_attempts) is not int or not 1 <= max_attempts <= limit:
        raise InvalidStep(
            f"max_attempts is {max_attempts!r}; it must be a whole number, 1 to {limit}"
        )


def _positive_seconds(timeout: Duration) -> float:
    """Convert a duration such as "30s" to seconds, or raise if it is not above zero."""
    return above_zero(milliseconds(timeout)) / 1_000


NO_OPTIONS: Final = StepPolicy()
