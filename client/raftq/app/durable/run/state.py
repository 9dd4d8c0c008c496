"""Whether a run may continue, and if not, how it ends.

A task runs from the top after every suspension, failure or crash. A wait that has no record *stops*
the run: `Suspended` unwinds the function, and the worker then settles the lease according to
`stop`. Stopping is permanent, so code that swallows the exception can neither run another step nor
complete the task.
"""

from collections.abc import Awaitable, Generator
from typing import Final, NoReturn, TypeVar

from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.restart_advice import RestartAdvice
from raftq.app.durable.run.stops import Stop, stop_for_upgrade
from raftq.app.durable.run.texts import shortened
from raftq.app.errors import CodecError, InvalidStep, Suspended
from raftq.app.errors.frozen import contextmanager
from raftq.protocol.errors import LeaseLost, RaftqError, UnknownTask
from raftq.protocol.upgrades import nodes_too_old

T = TypeVar("T")
_REJECTED_ADVICE: Final = (
    "this error is raftq's own, and the step may have had its effect, so do not handle it like a "
    "failure of the step; @app.durable stops the task here"
)
_ORDER_ADVICE: Final = (
    "a race may now have another winner; if that matters, move the timers, I/O and shared locks "
    "that decide the order of the operations into steps"
)


class RunState:
    """Holds whether a run may continue, and why not.

    The methods whose names begin with `raise_` unwind the task's function. `raise_fatal` does that
    with the fatal error, and the others with `Suspended`. `diverge` raises only in a strict task.

    Args:
        restart_advice: Supplies the `raftq task retry` command for the error of `diverge`.
    """

    def __init__(self, attempt: DurableAttempt, restart_advice: RestartAdvice) -> None:
        self._attempt: Final = attempt
        self._restart_advice: Final = restart_advice
        self._stop_if_disturbed: Stop | None = None
        """Set during the block of `stopping_if_disturbed`."""

        # How the run ends.
        self.stop: Stop | None = None
        """Why the run ends before its function has finished, such as a suspension."""
        self.fatal: Exception | None = None
        """The error that ends a strict task, even if the task catches it."""
        self.is_closed = False
        """Whether the task's function has ended. Only code that outlives it can still call."""
        self.has_failed = False
        """Whether the function has ended with an exception."""
        self.is_left_to_newer_code = False
        """Whether the stop lets the task wait for a worker with other code."""

        # How the replay has differed from the records.
        self.divergence: str | None = None
        """The first divergence of this run."""
        self.lost_order: str | None = None
        """The first change in the order of concurrent operations."""
        self.missing_class = ""
        """The class of a recorded exception, or of a part of one, whose absence ends the run."""
        self.needed_code = ""
        """The declaration of a patch that the task needs and this code lacks."""
        self.unknown_signal: str | None = None
        """A signal that has ended a wait for which this code does not list it."""

        # What has happened to the task's code.
        self.has_cancel_request = False
        """Whether a wait has raised `CancelRequested`."""
        self.has_called_again = False
        """Whether the task has called `run.again`."""
        self.has_unwound_caller = False
        """Whether `Suspended` was raised in the function itself, and not only in its branches."""
        self.has_stepped_after_limit = False
        """Whether a step was recorded that began after the attempt's time limit."""
        self.has_asyncio_wait_timed_out = False

    @property
    def has_ended(self) -> bool:
        """Whether the function has ended, or is being unwound by a stop or a fatal error."""
        return self.is_closed or self.stop is not None or self.fatal is not None

    def close(self, *, has_failed: bool = False) -> None:
        """Note that the task's function has ended."""
        self.is_closed = True
        self.has_failed |= has_failed

    # ------------------------------------------------------------ checks

    def raise_if_stopped(self) -> None:
        """Raise `Suspended` if the run has stopped or failed, or the worker is ending it."""
        # `_stop_if_disturbed` is a pending suspension, which any further operation makes final.
        if (stop := self.stop or self._stop_if_disturbed) is not None:
            self.raise_stop(stop)
        if self._attempt.is_lost_or_stopping:
            self.raise_abandoned("the worker is stopping the attempt, or has lost its lease")
        if self.fatal is not None:
            # Not `fatal` itself: a loop with `except Exception` would catch that forever.
            raise Suspended(f"the attempt has failed: {self.fatal}") from None

    def raise_if_stopped_or_closed(self) -> None:
        """Like `raise_if_stopped`, but also raise if the task's function has ended."""
        self.raise_if_stopped()
        if self.is_closed:
            raise Suspended("the task's function has already ended")

    # ------------------------------------------------------------ stopping the run

    def set_stop(self, stop: Stop) -> Stop:
        """Stop the run without raising. The first stop is kept, and returned."""
        self.stop = self.stop or stop
        return self.stop

    def raise_stop(self, stop: Stop) -> NoReturn:
        """Stop the run, and unwind the caller with `Suspended`."""
        raise Suspended(self.set_stop(stop).reason) from None

    def raise_abandoned(self, reason: str) -> NoReturn:
        """Stop the run so that it records nothing more, as after a crash. Raise `Suspended`."""
        self.raise_stop(Stop(reason, is_abandoned=True))

    def raise_attempt_failure(self, error: RaftqError) -> NoReturn:
        """Abandon the run, and fail the attempt with `error`. The task only sees `Suspended`."""
        self.raise_stop(Stop(error.message, is_abandoned=True, error=error))

    @contextmanager
    def stopping_if_disturbed(self, stop: Stop) -> Generator[None]:
        """Try to avoid a suspension in the block, and fall back to `stop` if anything interferes.

        For example, a wait tries to take a signal that has already arrived. If that request raises,
        or the task calls another operation meanwhile, the task is suspended after all.
        """
        self._stop_if_disturbed = stop  # Every operation calls `raise_if_stopped`.
        try:
            yield
        except RaftqError:
            self.raise_stop(stop)  # This raises `Suspended` in the place of the error.
        except BaseException:
            self.set_stop(stop)
            raise
        finally:
            self._stop_if_disturbed = None

    async def unless_codecs_fail(self, work: Awaitable[T]) -> T:
        """Return the result of encoding or decoding, or fail the attempt if a codec raises."""
        try:
            return await work
        except CodecError as error:
            self.raise_attempt_failure(error)

    async def unless_lease_is_lost(self, read: Awaitable[T]) -> T:
        """Return the reply to a read, or abandon the run if its lease or its task is gone."""
        try:
            return await read
        except (LeaseLost, UnknownTask) as error:
            self.raise_abandoned(error.message)

    def require_nodes_since(self, version: int, feature: str) -> None:
        """Stop the run and requeue the task if the cluster's nodes are too old for a feature.

        Args:
            version: The entry version that introduced the feature, such as `Since.FEEDS`.
            feature: Its name in the error message, such as "emit".
        """
        if self._attempt.nodes_version_min >= version:
            return
        if self.is_closed:
            # The function has ended, so the caller is a hook and there is no run left to stop.
            raise nodes_too_old(feature)
        self.raise_stop_if_nodes_too_old(nodes_too_old(feature))

    def raise_stop_if_nodes_too_old(self, error: BaseException) -> None:
        """Stop the run and requeue the task if `error` only means that the nodes are too old.

        An upgrade ends such an error, so it must not be recorded. Any other error is ignored.
        """
        if stop := stop_for_upgrade(error):
            self.raise_stop(stop)

    # ------------------------------------------------------------ errors and divergences

    def on_raftq_error(self, error: Exception) -> None:
        """Make an error of raftq itself fatal for a strict task, or log a warning for any other.

        For example, "pay" succeeds, but its value is too large to store. That error is not
        recorded, so if the task caught it and ran "refund", a replay could take another path.
        """
        if self._attempt.is_strict:
            self.fatal = self.fatal or error
        else:
            text = self._attempt.secrets.text(str(error))
            self._attempt.warn("operation_rejected", error=text, advice=_REJECTED_ADVICE)

    def raise_fatal(self, error: InvalidStep) -> NoReturn:
        """Raise an error that ends the task even if it is caught. The first such error wins."""
        self.fatal = self.fatal or error
        raise self.fatal

    def keep_divergence(self, how: str) -> None:
        """Keep the first divergence, which is stored for operators to see."""
        self.divergence = self.divergence or shortened(how)

    def mismatch_error(self, how: str, advice: str) -> InvalidStep:
        """Note that a call cannot use its record at all, and return the InvalidStep to raise.

        For example, a sleep has the name of a recorded step. Unlike after `diverge`, even a lenient
        task gets an error, because the call has nothing to return.

        Args:
            how: How the call differs from its record.
            advice: What the user can do, such as "give it a new name".
        """
        self.keep_divergence(how)
        return InvalidStep(
            f"{how}; {advice}, and declare a change of the code with patches=[…] and run.patched"
        )

    def report_lost_order(self, how: str) -> None:
        """Log a warning that concurrent operations ran in another order than the recorded one.

        The replay continues, because the order matters only if they are in a race.

        Args:
            how: What differs, such as "'b' returned before 'a'".
        """
        text = f"it continued although {how}, which matters only if the two are in a race"
        self.lost_order = self.lost_order or shortened(text)
        self._attempt.warn("replay_order_lost", divergence=how, advice=_ORDER_ADVICE)

    def diverge(self, how: str, from_step: str = "") -> None:
        """Report that the replay differs from the recorded run.

        That raises a fatal InvalidStep in an `@app.durable`, and logs a warning in any other task.

        Args:
            how: What differs, such as "step 'a' was recorded with other arguments".
            from_step: The step from which the error suggests to retry the task, if it is known.
        """
        self.keep_divergence(how)
        if self._attempt.is_strict:
            message = (
                f"the replay diverged: {how}. Code outside of steps must do the same in every run, "
                "so move what varies into a step. If you have changed the code, put the new code "
                "under `if run.patched(…)` and the old under `else`, and add that name to "
                "@app.durable(patches=[…]), or give a renamed step "
                "run.options(formerly=…), and retry the task. If you have edited the arguments, "
                f"change them back, or retry it from a step: {self._restart_advice.text(from_step)}"
            )
            self.raise_fatal(InvalidStep(message))
        self._attempt.warn("replay_diverged", divergence=how)
