"""Whether a run may continue, and if not, how it ends.

A task runs from the top after every suspension, failure or crash. A wait that has no record *stops*
the run: `Suspended` unwinds the function, and the worker then settles the lease according to
`stop`. Stopping is permanent, so code that swallows the exception can neither run another step nor
complete the task.
"""

from collections.abc import Awaitable, Generator
from dataclasses import dataclass
from typing import Final, NoReturn, TypeAlias, TypeVar

from raftq.app.durable.attempt import DurableAttempt
from raftq.app.durable.failures import shortened
from raftq.app.durable.restart_advice import RestartAdvice
from raftq.app.errors import CodecError, InvalidStep, Suspended
from raftq.app.errors.frozen import contextmanager
from raftq.app.errors.groups import leaves
from raftq.protocol.commands import AgainItem, CancelledItem, SuspendItem
from raftq.protocol.errors import LeaseLost, RaftqError, UnknownTask
from raftq.protocol.upgrades import needs_newer_nodes, nodes_too_old

T = TypeVar("T")
UPGRADE_POLL_SECONDS: Final = 10.0
_REJECTED_ADVICE: Final = (
    "this error is raftq's own, and the step may have had its effect, so do not handle it like a "
    "failure of the step; @app.durable stops the task here"
)
_ORDER_ADVICE: Final = (
    "a race may now have another winner; if that matters, move the timers, I/O and shared locks "
    "that decide the order of the operations into steps"
)
Suspension: TypeAlias = SuspendItem | AgainItem | CancelledItem


@dataclass(frozen=True, slots=True)
class Stop:
    """Why a run must not continue. Without a suspension, the task is requeued."""

    reason: str
    suspension: Suspension | None = None
    """How the lease ends: with a wait, a new round, or the task's cancellation."""
    delay_seconds: float = 0.0
    is_abandoned: bool = False
    """Whether the run must record no more outcomes, for example because it has lost its lease."""
    error: Exception | None = None
    """The error with which the attempt fails instead. The task's handlers never receive it."""


def stop_for_upgrade(error: BaseException) -> Stop | None:
    """Return how a run stops if an exception means nothing but that the nodes are too old."""
    errors = leaves(error)
    if not all(map(needs_newer_nodes, errors)):
        return None
    return Stop(str(errors[0]), delay_seconds=UPGRADE_POLL_SECONDS)


class RunState:
    def __init__(self, attempt: DurableAttempt) -> None:
        self._attempt: Final = attempt
        self._tentative_stop: Stop | None = None
        self.restart_advice: Final = RestartAdvice(attempt.task_id)
        self.stop: Stop | None = None
        self.fatal: Exception | None = None
        """The error that ends a strict task, even if the task catches it."""
        self.is_closed = False
        """Whether the task's function has ended. Only code that outlives it can still call."""
        self.has_failed = False
        self.divergence: str | None = None
        """The first divergence of this run."""
        self.lost_order: str | None = None
        self.has_cancel_request = False
        """Whether a wait has raised `CancelRequested`."""
        self.has_called_again = False
        self.has_unwound_caller = False
        """Whether `Suspended` was raised in the function itself, and not only in its branches."""
        self.is_left_to_newer_code = False
        self.missing_class = ""
        """The class of a recorded exception, or of a part of one, whose absence ends the run."""
        self.has_stepped_after_limit = False
        """Whether a step was recorded that began after the attempt's time limit."""

    @property
    def has_ended(self) -> bool:
        return self.is_closed or self.stop is not None or self.fatal is not None

    def close(self, *, has_failed: bool = False) -> None:
        self.is_closed = True
        self.has_failed |= has_failed

    def request_stop(self, stop: Stop) -> Stop:
        """Stop the run without unwinding the caller. The first stop is kept, and returned."""
        self.stop = self.stop or stop
        return self.stop

    @contextmanager
    def stopping_if_disturbed(self, stop: Stop) -> Generator[None]:
        """Stop the run if the block raises, or if the task calls another operation meanwhile."""
        self._tentative_stop = stop  # `check_may_continue` applies it.
        try:
            yield
        except RaftqError:
            self.halt(stop)  # This raises `Suspended` in the place of the error.
        except BaseException:
            self.request_stop(stop)
            raise
        finally:
            self._tentative_stop = None

    def check_may_continue(self) -> None:
        """Raise `Suspended` if the run has stopped or failed, or the worker is ending it."""
        if (stop := self.stop or self._tentative_stop) is not None:  # See `stopping_if_disturbed`.
            self.halt(stop)
        if self._attempt.is_unwanted:
            self.abandon("the worker is stopping the attempt, or has lost its lease")
        if self.fatal is not None:  # Raising `fatal` would let a retry loop catch it forever.
            raise Suspended(f"the attempt has failed: {self.fatal}") from None

    def check_is_open(self) -> None:
        self.check_may_continue()
        if self.is_closed:
            raise Suspended("the task's function has already ended")

    def halt(self, stop: Stop) -> NoReturn:
        raise Suspended(self.request_stop(stop).reason) from None

    def abandon(self, reason: str) -> NoReturn:
        self.halt(Stop(reason, is_abandoned=True))

    def fail(self, error: CodecError) -> NoReturn:
        """Fail the attempt as a crash would end it, so that the task cannot act on the error."""
        self.halt(Stop(error.message, is_abandoned=True, error=error))

    async def unless_codecs_fail(self, work: Awaitable[T]) -> T:
        try:
            return await work
        except CodecError as error:
            self.fail(error)

    async def unless_lease_is_lost(self, read: Awaitable[T]) -> T:
        try:
            return await read
        except (LeaseLost, UnknownTask) as error:
            self.abandon(error.message)

    def require_nodes_since(self, version: int, feature: str) -> None:
        """Requeue the task if the nodes are too old for a feature, as in (Since.FEEDS, "emit")."""
        if self._attempt.nodes_version_min >= version:
            return
        if self.is_closed:  # The caller is a hook, and nothing would catch `Suspended`.
            raise nodes_too_old(feature)
        self.halt_if_too_old(nodes_too_old(feature))

    def halt_if_too_old(self, error: BaseException) -> None:
        """Wait for an upgrade, instead of recording a failure that every replay would repeat."""
        if stop := stop_for_upgrade(error):
            self.halt(stop)

    def reject(self, error: Exception) -> None:
        """Note that the task is about to receive an error of raftq's own; see `Boundary`."""
        if self._attempt.is_strict:
            self.fatal = self.fatal or error
        else:
            text = self._attempt.secrets.text(str(error))
            self._attempt.warn("operation_rejected", error=text, advice=_REJECTED_ADVICE)

    def end_strict_task(self, error: InvalidStep) -> NoReturn:
        self.fatal = self.fatal or error
        raise self.fatal

    def note_divergence(self, how: str) -> None:
        self.divergence = self.divergence or shortened(how)

    def mismatch(self, how: str, advice: str) -> InvalidStep:
        """Return the error for a divergence after which not even a lenient task can continue."""
        self.note_divergence(how)
        return InvalidStep(
            f"{how}; {advice}, and declare a change of the code with patches=[…] and run.patched"
        )

    def lose_order(self, how: str) -> None:
        """Report that the replay continues in another order, which is often harmless."""
        text = f"it continued although {how}, which matters only if the two are in a race"
        self.lost_order = self.lost_order or shortened(text)
        self._attempt.warn("replay_order_lost", divergence=how, advice=_ORDER_ADVICE)

    def diverge(self, how: str, from_step: str = "") -> None:
        """Report that the replay differs from the recorded run. A strict task ends here."""
        self.note_divergence(how)
        if self._attempt.is_strict:
            message = (
                f"the replay diverged: {how}. Code outside of steps must do the same in every run, "
                "so move what varies into a step. If you have changed the code, put the new code "
                "under `if run.patched(…)` and the old under `else`, and add that name to "
                "@app.durable(patches=[…]), or give a renamed step "
                "run.options(formerly=…), and retry the task. If you have edited the arguments, "
                f"change them back, or retry it from a step: {self.restart_advice.text(from_step)}"
            )
            self.end_strict_task(InvalidStep(message))
        self._attempt.warn("replay_diverged", divergence=how)
