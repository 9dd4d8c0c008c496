"""The object that `Context.options` returns."""

from collections.abc import Awaitable, Callable
from typing import Any, Final, ParamSpec, TypeVar, overload

from raftq.app.durable.drivers.driver import run_blocking
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.operations.step_policy import StepPolicy

P = ParamSpec("P")
R = TypeVar("R")


class StepOptions:
    """Runs steps with the options that were given to `Context.options`."""

    def __init__(self, journal: StepJournal, policy: StepPolicy) -> None:
        self._journal: Final = journal
        self._policy: Final = policy

    def step(self, name: str, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Like `Context.step`, with these options."""
        with self._journal.error_guard:
            steps, driver = self._journal.steps, self._journal.blocking_driver
            call = steps.prepare(driver, name, (function, args, kwargs), self._policy)
            value: R = call.value(run_blocking(steps.replay_or_perform(call)))
            return value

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
        with self._journal.error_guard:
            steps, driver = self._journal.steps, self._journal.async_driver()
            call = steps.prepare(driver, name, (function, args, kwargs), self._policy)
            return call.value(await steps.replay_or_perform(call))
