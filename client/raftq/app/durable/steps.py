"""Steps that call a function and record its value, and their options."""

import inspect
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final, NoReturn, ParamSpec, TypeAlias, TypeVar, cast, overload

from msgspec import structs

from raftq.app.durable import changed_arguments, digests, rules
from raftq.app.durable.drivers import StepDriver, run_blocking
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation, running_step
from raftq.app.durable.rules import Boundary
from raftq.app.durable.step_calls import Call
from raftq.app.durable.waits import suspend
from raftq.app.errors import InvalidStep, TimeLimitExceeded
from raftq.app.serialization.stored_results import step_type
from raftq.app.tasks.retry_rules import Exceptions, RetryRules, pause_ms, terms
from raftq.client.arguments.rates import BackoffText, backoff_of
from raftq.client.arguments.task_options import above_zero, read_option
from raftq.client.arguments.times import Duration, milliseconds
from raftq.protocol import limits
from raftq.protocol.commands import WaitItem
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.options import Backoff
from raftq.protocol.steps import StepKind
from raftq.protocol.versions import Since

P = ParamSpec("P")
R = TypeVar("R")
_Commit: TypeAlias = Callable[[str, Call, float | None], Awaitable[tuple[object, Exception | None]]]
"""Replaces `StepDriver.call` in a transaction, whose value is already encoded when it returns."""
_DEBUGGED_SECONDS: Final = 86_400.0
"""The timeout of a step that a debugger may pause. Without one, it would change its thread."""
_KINDS: Final = (StepKind.VALUE,)
_CANCEL_ADVICE: Final = (
    "the retries of a step do not receive a graceful cancellation, so no clean-up runs if they "
    "outlast the grace period; poll in a loop with run.sleep instead"
)


class StepPolicy:
    """The retries, the time limit and the former name of a step, from `run.options(…)`."""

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
        self.attempts_max: Final = max_attempts
        """None lets the first exception reach the task, which may then be retried as a whole."""
        self.formerly: Final = formerly
        try:
            self.backoff: Final = default_backoff if backoff is None else backoff_of(backoff)
            self.timeout_seconds: Final[float | None] = (
                None if timeout is None else read_option("timeout", timeout, _seconds)
            )
            self.retrying: Final = RetryRules.of(retry_for, fail_on)
        except InvalidRequest as error:
            raise InvalidStep(error.message) from None

    def delay_ms(self, error: Exception, tries: int) -> int | None:
        """Return the delay after this many failed tries, or None if the step is not tried again."""
        requested_ms, is_final = terms(error, self.retrying)  # `RetryLater` may request a delay.
        if is_final or isinstance(error, TimeLimitExceeded) or tries >= (self.attempts_max or 1):
            return None
        if requested_ms is None:
            return pause_ms(self.backoff or Backoff(), tries)
        return min(requested_ms, limits.DELAY_MS_MAX)


NO_OPTIONS: Final = StepPolicy()


def _seconds(timeout: Duration) -> float:
    return above_zero(milliseconds(timeout)) / 1_000


@dataclass(eq=False, repr=False)
class StepRunner:
    """Takes the place of a step's function, to run it in a transaction; see `transactions.py`.

    Attributes:
        __wrapped__: The function whose return annotation is the type of the step's value.
        prepare: Returns the `perform` and `settle` of one call, for `rules.operate`.
    """

    __wrapped__: Callable[..., object]
    prepare: Callable[[StepCall], tuple[rules.Perform, rules.Settle]]

    def __call__(self, *_args: object, **_kwargs: object) -> NoReturn:
        raise InvalidStep(
            "a transactional function must be the function of a step: write "
            "run.step(name, transactional(…), argument), without calling or wrapping it"
        )


class StepCall:
    """One call of `step` or `astep`. Creating it validates the arguments."""

    def __init__(
        self, journal: StepJournal, driver: StepDriver, name: str, call: Call, policy: StepPolicy
    ) -> None:
        self.journal: Final = journal
        self.driver: Final = driver
        self.name = journal.attempt.checked_name(name)
        self.call: Final = call
        self.policy: Final = policy
        function = _checked_function(self.name, call[0])
        self.value_type: Final = step_type(journal.attempt.app.serializer, self.name, function)
        if policy.attempts_max is not None:
            journal.state.require_nodes_since(Since.STEP_FAILURES, "a step with max_attempts")

    def run(self) -> Coroutine[Any, Any, rules.Outcome]:
        """Find the name under which the step is recorded, and return its operation."""
        function, args, kwargs = self.call
        note = Note(arguments=digests.of_arguments(args, kwargs))
        journal, declared, formerly = self.journal, self.name, self.policy.formerly
        self.name, note.formerly = journal.replay.step_names(declared, formerly)
        journal.calls.claim_key(declared, note.formerly or self.name)
        if journal.attempt.is_strict and not journal.replay.has_value(self.name):
            note.function = digests.of_function(*self.call)
        if formerly:
            journal.replay.note_call(formerly)
        perform: rules.Perform = self.perform
        settle = None
        if type(function) is StepRunner:
            runner: Any = function
            perform, settle = runner.prepare(self)
        return rules.operate(journal, self.driver, self.name, _KINDS, note, perform, settle=settle)

    def value(self, outcome: rules.Outcome) -> Any:
        """Return the step's value, or raise its exception."""
        return self.value_type.decode(rules.unwrap(outcome).value, "step", self.name)

    def encode(self, value: object) -> bytes:
        attempt, bytes_max = self.journal.attempt, self.journal.recorder.value_bytes_max
        return self.value_type.encode(
            self.name, value, attempt.task_name, attempt.secrets, bytes_max, attempt.context
        )

    async def perform(self, step: DurableOperation, commit: _Commit | None = None) -> rules.Outcome:
        """Call the function, and record its value or return its exception."""
        journal, attempt = self.journal, self.journal.attempt
        is_after_limit, is_test = attempt.is_past_limit, not attempt.app._access.is_live
        if step.note.is_loose and (self.policy.attempts_max or 1) > 1:
            raise InvalidStep(
                f"step {self.name!r} cannot have retries, because a task cannot wait for a backoff "
                "inside another step or in another thread"
            )
        if journal.feed.writer is not None:
            journal.feed.writer.discard_step(self.name)
        check = changed_arguments.watch(attempt, self.name, self.call) if is_test else None
        step.is_running, step.has_timeout = True, self.policy.timeout_seconds is not None
        call_function = commit or self.driver.call
        journal.recorder.note_start(step)
        timeout_seconds = self.policy.timeout_seconds
        if timeout_seconds and attempt.is_debugged:
            timeout_seconds = max(timeout_seconds, _DEBUGGED_SECONDS)
        outer = running_step.set(step)
        try:
            value, error = await call_function(self.name, self.call, timeout_seconds)
        finally:
            running_step.reset(outer)
        if check is not None:
            check()
        if error is not None:
            await self._suspend_if_retried(step, error)
            return error
        if inspect.iscoroutine(value):
            value.close()
            raise InvalidStep(
                f"the function of step {self.name!r} is async: write `await run.astep(…)` in an "
                "`async def` task"
            )
        stored = self.encode(value) if commit is None else cast(bytes, value)
        recorded = await journal.recorder.record_value(self.driver, step, stored)
        if is_after_limit:
            journal.state.has_stepped_after_limit = True
        return recorded

    async def _suspend_if_retried(self, step: DurableOperation, error: Exception) -> None:
        """Suspend the task for the step's backoff, or return if the task receives the exception."""
        journal, policy, tries = self.journal, self.policy, len(step.tries) + 1
        if policy.attempts_max is None:
            return
        journal.state.halt_if_too_old(error)
        if (delay_ms := policy.delay_ms(error, tries)) is None:
            step.note.is_final = True
            return
        journal.state.check_may_continue()
        journal.failures.drop_inner(step)
        note = structs.replace(step.note, is_try=True)
        prefix = f"try {tries} of {policy.attempts_max}: "
        journal.recorder.add_unsent(
            journal.failures.describe(step, journal.recorder.next_position(), error, note, prefix)
        )
        await journal.recorder.record_failures(self.driver, journal.failures.held_before(step))
        if journal.replay.has_pending_cancel:
            journal.attempt.warn("cancel_not_delivered", step=self.name, advice=_CANCEL_ADVICE)
        backoff = WaitItem(journal.attempt.token, self.name, delay_ms, is_backoff=True)
        await suspend(journal, self.driver, step, backoff)


class StepOptions:
    """Runs steps with the options that were given to `Context.options`."""

    def __init__(self, journal: StepJournal, policy: StepPolicy) -> None:
        self._journal: Final = journal
        self._policy: Final = policy

    def step(self, name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Like `Context.step`, with these options."""
        with Boundary(self._journal):
            driver = self._journal.blocking
            call = StepCall(self._journal, driver, name, (function, args, kwargs), self._policy)
            return cast(R, call.value(run_blocking(call.run())))

    @overload
    async def astep(
        self, name: str, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...
    @overload
    async def astep(
        self, name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...
    async def astep(
        self, name: str, function: Callable[..., object], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Like `Context.astep`, with these options."""
        with Boundary(self._journal):
            driver = self._journal.async_driver()
            call = StepCall(self._journal, driver, name, (function, args, kwargs), self._policy)
            return call.value(await call.run())


def _checked_function(name: str, function: object) -> Callable[..., object]:
    if callable(function):
        return function
    if inspect.iscoroutine(function):
        function.close()
    raise InvalidStep(
        f"step {name!r} needs a function, but got {type(function).__qualname__}; write "
        "step(name, function, argument), not step(name, function(argument))"
    )
