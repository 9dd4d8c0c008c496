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

    A method that stops the run unwinds the task's function with `Suspended`, except for
    `stop_unless_stopped`, which only stores the stop. `raise_fatal` raises the fatal error instead.

    Args:
        restart_advice: Supplies the `raftq task retry` command for the error of a divergence.
    """

    def __init__(self, attempt: DurableAttempt, restart_advice: RestartAdvice) -> None:
        self._attempt: Final = attempt
        self._restart_advice: Final = restart_advice
        self._suspension_on_next_call: Stop | None = None
        """The suspension that a wait has put off; see `suspend_on_error_or_new_call`."""

        # How the run ends.
        self.stop: Stop | None = None
        """Why the run ends before its function has finished, such as a suspension."""
        self.fatal_error: Exception | None = None
        """The error that ends a strict task, even if the task catches it."""
        self.has_function_ended = False
        """Whether the task's function has ended. Code that outlives it may still make calls."""
        self.has_function_raised = False
        """Whether the function has ended with an exception."""
        self.is_waiting_for_other_code = False
        """Whether the stop lets the task wait for a worker with other code."""

        # How the replay has differed from the records.
        self.divergence: str | None = None
        """The first divergence of this run."""
        self.changed_order_message: str | None = None
        """The first change in the order of concurrent operations."""
        self.missing_class_name = ""
        """The class of a recorded exception, or of a part of one, whose absence ends the run."""
        self.needed_code_description = ""
        """The declaration of a patch that the task needs and this code lacks."""
        self.unknown_signal: str | None = None
        """A signal that ended a recorded wait, and that this code's wait does not accept."""

        # What has happened to the task's code.
        self.has_cancel_request = False
        """Whether a wait has raised `CancelRequested`."""
        self.has_called_again = False
        """Whether the task has called `run.again`."""
        self.was_suspended_raised_in_function = False
        """Whether `Suspended` was raised in the task's function, and not only in its subtasks."""
        self.has_stepped_after_limit = False
        """Whether a step was recorded that began after the attempt's time limit."""
        self.has_asyncio_wait_timed_out = False
        """Whether the `timeout=` of an `asyncio.wait` in the task has expired."""

    @property
    def is_ending(self) -> bool:
        """Whether the function has ended, or is being unwound by a stop or a fatal error."""
        return self.has_function_ended or self.stop is not None or self.fatal_error is not None

    def mark_function_ended(self, *, has_failed: bool = False) -> None:
        """Mark the task's function as ended. `has_failed` means that it has raised an exception."""
        self.has_function_ended = True
        self.has_function_raised |= has_failed

    # ------------------------------------------------------------ checks

    def raise_if_stopped(self) -> None:
        """Raise `Suspended` if the run has a stop or a fatal error, or the worker is ending it."""
        if (stop := self.stop) is not None:
            self.stop_and_raise(stop)
        if (suspension := self._suspension_on_next_call) is not None:
            # A wait has put off its suspension while it asks for a signal that has already arrived.
            # No other operation may run meanwhile, so the task is suspended after all.
            self.stop_and_raise(suspension)
        control = self._attempt.control
        if control.is_lost or control.is_unwanted:
            self.abandon_and_raise("the worker is stopping the attempt, or has lost its lease")
        if self.fatal_error is not None:
            # Do not raise the error itself: a loop with `except Exception` would catch it forever.
            raise Suspended(f"the attempt has failed: {self.fatal_error}") from None

    def raise_if_ending(self) -> None:
        """Raise `Suspended` if the run has stopped or failed, or the task's function has ended."""
        self.raise_if_stopped()
        if self.has_function_ended:
            raise Suspended("the task's function has already ended")

    # ------------------------------------------------------------ stopping the run

    def stop_unless_stopped(self, stop: Stop) -> Stop:
        """Stop the run without raising. The first stop is kept, and returned."""
        self.stop = self.stop or stop
        return self.stop

    def stop_and_raise(self, stop: Stop) -> NoReturn:
        """Stop the run, and unwind the task's code with `Suspended`."""
        raise Suspended(self.stop_unless_stopped(stop).reason) from None

    def abandon_and_raise(self, reason: str) -> NoReturn:
        """Stop the run so that it records nothing more, as after a crash. Raise `Suspended`."""
        self.stop_and_raise(Stop(reason, is_abandoned=True))

    def fail_attempt_and_raise(self, error: RaftqError) -> NoReturn:
        """Abandon the run, and fail the attempt with `error`. The task only sees `Suspended`."""
        self.stop_and_raise(Stop(error.message, is_abandoned=True, error=error))

    @contextmanager
    def suspend_on_error_or_new_call(self, suspension: Stop) -> Generator[None]:
        """Try to avoid a suspension in the block, and suspend after all if anything interferes.

        For example, a wait tries to take a signal that has already arrived. The task is suspended
        if that request raises, or if the task calls another operation meanwhile.
        """
        # Every operation calls `raise_if_stopped`, which suspends the task while this is set.
        self._suspension_on_next_call = suspension
        try:
            yield
        except RaftqError:
            # The request was only a shortcut, so the task receives `Suspended` and not its error.
            self.stop_and_raise(suspension)
        except BaseException:  # For example, a cancellation or a time limit, which must propagate.
            self.stop_unless_stopped(suspension)
            raise
        finally:
            self._suspension_on_next_call = None

    async def fail_attempt_on_codec_error(self, work: Awaitable[T]) -> T:
        """Return the result of encoding or decoding, or fail the attempt if a codec raises."""
        try:
            return await work
        except CodecError as error:
            self.fail_attempt_and_raise(error)

    async def abandon_if_lease_is_lost(self, read: Awaitable[T]) -> T:
        """Return the reply to a read, or abandon the run if its lease or its task is gone."""
        try:
            return await read
        except (LeaseLost, UnknownTask) as error:
            self.abandon_and_raise(error.message)

    def require_nodes_since(self, version: int, feature: str) -> None:
        """Stop the run and requeue the task if the cluster's nodes are too old for a feature.

        Args:
            version: The version of the log's format that added the feature, such as `Since.FEEDS`.
            feature: The feature's name in the error message, such as "emit".
        """
        if self._attempt.known_entry_version >= version:
            return
        if self.has_function_ended:
            # A hook has made this call after the function, so there is no run left to stop.
            raise nodes_too_old(feature)
        self.requeue_and_raise_if_nodes_too_old(nodes_too_old(feature))

    def requeue_and_raise_if_nodes_too_old(self, error: BaseException) -> None:
        """Requeue the task and raise `Suspended` if `error` means that the nodes are too old.

        The call will succeed after an upgrade of the nodes, so the error must not be recorded. For
        any other error, this does nothing.
        """
        if stop := stop_for_upgrade(error):
            self.stop_and_raise(stop)

    # ------------------------------------------------------------ errors and divergences

    def mark_fatal_or_warn(self, error: Exception) -> None:
        """Make an error of raftq itself fatal for a strict task, or log a warning for any other.

        For example, "pay" succeeds, but its value is too large to store. That error is not
        recorded, so if the task caught it and ran "refund", a replay could take another path.
        """
        if self._attempt.is_strict:
            self.fatal_error = self.fatal_error or error
        else:
            text = self._attempt.secrets.text(str(error))
            self._attempt.warn("operation_rejected", error=text, advice=_REJECTED_ADVICE)

    def raise_fatal(self, error: InvalidStep) -> NoReturn:
        """Raise an error that ends the task even if it is caught. The first such error wins."""
        self.fatal_error = self.fatal_error or error
        raise self.fatal_error

    def keep_first_divergence(self, how: str) -> None:
        """Keep the first divergence, which is stored for operators to see."""
        self.divergence = self.divergence or shortened(how)

    def mismatch_error(self, how: str, advice: str) -> InvalidStep:
        """Keep the divergence of a call that cannot use its record, and return the error to raise.

        For example, a sleep has the name of a recorded step. Even a lenient task gets an error for
        this divergence, because the call has nothing to return.

        Args:
            how: How the call differs from its record.
            advice: What the user can do, such as "give it a new name".
        """
        self.keep_first_divergence(how)
        return InvalidStep(
            f"{how}; {advice}, and declare a change of the code with patches=[…] and run.patched"
        )

    def warn_of_changed_order(self, how: str) -> None:
        """Log a warning that concurrent operations ran in another order than the recorded one.

        The replay continues, because the order matters only if they are in a race.

        Args:
            how: What differs, such as "'b' returned before 'a'".
        """
        text = f"it continued although {how}, which matters only if the two are in a race"
        self.changed_order_message = self.changed_order_message or shortened(text)
        self._attempt.warn("replay_order_lost", divergence=how, advice=_ORDER_ADVICE)

    def raise_or_warn_divergence(self, how: str, from_step: str = "") -> None:
        """Report that the replay differs from the recorded run.

        That raises a fatal InvalidStep in an `@app.durable`, and logs a warning in any other task.

        Args:
            how: What differs, such as "step 'a' was recorded with other arguments".
            from_step: The step from which the error suggests to retry the task, if it is known.
        """
        self.keep_first_divergence(how)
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
