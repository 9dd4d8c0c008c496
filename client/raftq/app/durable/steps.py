"""Steps that call a function and record its value."""

import inspect
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final, NoReturn, ParamSpec, TypeVar, cast, overload

from msgspec import Struct, structs

from raftq.app.durable import changed_arguments, digests, older_records, rules
from raftq.app.durable.boundary import Boundary
from raftq.app.durable.drivers import Call, StepDriver, run_blocking
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation, running_step
from raftq.app.durable.options import StepPolicy
from raftq.app.durable.state import Milestone
from raftq.app.durable.suspension import suspend
from raftq.app.errors import InvalidStep
from raftq.app.serialization.step_values import ValueType, step_type
from raftq.protocol.commands import RecordFailures, WaitItem
from raftq.protocol.steps import StepKind

P = ParamSpec("P")
R = TypeVar("R")
_KINDS: Final = (StepKind.VALUE,)
_CANCEL_ADVICE: Final = (
    "the retries of a step do not receive a graceful cancellation, so no clean-up runs if they "
    "outlast the grace period; poll in a loop with run.sleep instead"
)


class StepRunner:
    """Takes the place of a step's function, and runs the step itself; see `transactions.py`.

    Args:
        function: The function whose return annotation is the type of the step's value.
        run: Replaces `StepCall.run`.
    """

    def __init__(
        self,
        function: Callable[..., object],
        run: Callable[["StepCall", Note], Coroutine[Any, Any, rules.Outcome]],
    ) -> None:
        self.__wrapped__: Final = function
        self.run: Final = run

    def __call__(self, *_args: object, **_kwargs: object) -> NoReturn:
        raise InvalidStep(
            "a transactional function must be the function of a step: write "
            "run.step(name, transactional(…), argument), without calling or wrapping it"
        )


class StepCall(Struct):
    """One call of `step` or `astep`. Creating it validates the arguments."""

    journal: StepJournal
    driver: StepDriver
    name: str
    call: Call
    policy: StepPolicy
    value_type: ValueType

    @classmethod
    def of(
        cls, journal: StepJournal, driver: StepDriver, name: str, call: Call, policy: StepPolicy
    ) -> "StepCall":
        name = journal.attempt.checked_name(name)
        kind = step_type(journal.attempt.app.serializer, name, _checked_function(name, call[0]))
        if policy.attempts_max is not None:
            journal.state.require_nodes_with(RecordFailures, "a step with max_attempts")
        return cls(journal, driver, name, call, policy, kind)

    def run(self) -> Coroutine[Any, Any, rules.Outcome]:
        note = Note(arguments=digests.of_arguments(self.call[1], self.call[2]))
        function: Any = self.call[0]
        journal, declared, formerly = self.journal, self.name, self.policy.formerly
        self.name, note.formerly = journal.replay.step_names(declared, formerly)
        journal.calls.claim_key(declared, note.formerly or self.name)
        if journal.attempt.is_strict and not journal.replay.has_value(self.name):
            note.function = older_records.function_digest(*self.call)
        if formerly:
            journal.replay.note_call(formerly)
        if type(function) is StepRunner:
            return function.run(self, note)
        return rules.operate(journal, self.driver, self.name, _KINDS, note, self._perform)

    def value(self, outcome: rules.Outcome) -> Any:
        """Return the step's value, or raise its exception."""
        return self.value_type.decode(rules.returned(outcome).value, "step", self.name)

    async def _perform(self, step: DurableOperation) -> rules.Outcome:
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
        outer = running_step.set(step)
        try:
            value, error = await self.driver.call(self.name, self.call, self.policy.timeout_seconds)
        finally:
            running_step.reset(outer)
        if check is not None:
            check()
        if error is not None:
            await self._retry(step, error)
            return error
        if inspect.iscoroutine(value):
            value.close()
            raise InvalidStep(
                f"the function of step {self.name!r} is async: write `await run.astep(…)` in an "
                "`async def` task"
            )
        bytes_max = journal.recorder.value_bytes_max
        stored = self.value_type.encode(
            self.name, value, attempt.task_name, attempt.secrets, bytes_max
        )
        recorded = await journal.recorder.record_value(self.driver, step, stored)
        if is_after_limit:
            journal.state.reach(Milestone.STEPPED_AFTER_LIMIT)
        return recorded

    async def _retry(self, step: DurableOperation, error: Exception) -> None:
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
            call = StepCall.of(self._journal, driver, name, (function, args, kwargs), self._policy)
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
            call = StepCall.of(self._journal, driver, name, (function, args, kwargs), self._policy)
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
