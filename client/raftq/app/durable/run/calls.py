"""The operations that one run has called: their names, and which of them are still open."""

import time
from typing import Any, Final

from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation, Outcome
from raftq.app.errors import InvalidStep
from raftq.protocol.commands import WaitItem
from raftq.protocol.steps import RecordedStep
from raftq.protocol.wire.envelope import HIDDEN

_CONCURRENT_ADVICE: Final = (
    "these waits are numbered in the order of their calls, which I/O outside of steps can change; "
    "name each one with step="
)


class Calls:
    """Tracks the open operations of one run, and rejects a name that is used twice.

    The threads of a task may share this: it changes only by single dict operations.
    """

    def __init__(self, attempt: DurableAttempt) -> None:
        self._attempt: Final = attempt
        self._owner_by_name: Final[dict[str, object]] = {}
        """The names that are in use. The value is the operation while it is open."""
        self._last_number_by_stem: Final[dict[str, int]] = {}
        """For generated names such as "signal:a#2", the number that was used last."""
        self.open_sql_steps: Final[dict[DurableOperation, int]] = {}
        """The open async SQL steps, each with its asyncio task's `cancelling()` at the call."""
        self._key_owners: Final[dict[str, str]] = {}
        """The name of each step, by the name from which its idempotency key is derived."""
        self.has_started_new_operation = False
        """Whether this run has started a new operation."""
        self.open_operations: Final[dict[DurableOperation, None]] = {}
        """The operations that were called and have not returned, in the order of their calls."""
        self.last_returned_record: RecordedStep | None = None
        """The step that the task received last, unless another operation has started since. If it
        is a wait, its timeout or its malformed signal may be why the attempt fails."""
        self.waits: Final[dict[str, tuple[WaitItem, Any]]] = {}
        """By name, the waits and the types of their signals, for the deployment check."""

    def reserve_name(self, name: str, operation: DurableOperation | None = None) -> None:
        """Reserve a name for this run, or raise InvalidStep if it is in use.

        Args:
            operation: The call that uses the name. It is added to the open operations. If it is
                None, the name is only reserved, so that no later call can use it.
        """
        # With a unique owner, one atomic `setdefault` both checks and reserves the name.
        owner = operation or object()
        if self._owner_by_name.setdefault(name, owner) is not owner:
            masked = " after secrets are masked" if self._attempt.secrets and HIDDEN in name else ""
            raise InvalidStep(
                f"the step name {name!r} is used twice in one run{masked}; give each step its own "
                "name, for example with the loop's counter in it"
            )
        if operation is not None:
            self.open_operations[operation] = None

    def reserve_idempotency_key(self, name: str, original_name: str) -> None:
        """Reserve a step's idempotency key, or raise InvalidStep if another step has it.

        If "pay" was renamed to "bill" with `formerly="pay"`, it keeps the key of "pay". Another
        step that is now called "pay" would get the same key.

        Args:
            name: What the code calls the step now, such as "bill".
            original_name: The name from which its key is derived, such as "pay".
        """
        if (owner := self._key_owners.setdefault(original_name, name)) != name:
            raise InvalidStep(
                f"the steps {owner!r} and {name!r} would share the record and the idempotency key "
                f"of {original_name!r}; a former name belongs to one step, and cannot be used again"
            )

    def is_reserved(self, name: str) -> bool:
        return name in self._owner_by_name

    def numbered_name(self, stem: str) -> str:
        """Return the next free one of the names "stem", "stem#2" and so on, for a signal wait."""
        number = self._last_number_by_stem.get(stem, 1)
        name = _with_number(stem, number)
        while name in self._owner_by_name:
            if self._is_open(name):  # Two concurrent waits might swap their numbers in a replay.
                self._attempt.warn("concurrent_signal_waits", step=name, advice=_CONCURRENT_ADVICE)
            number += 1
            name = _with_number(stem, number)
        self._last_number_by_stem[stem] = number
        return name

    def _is_open(self, name: str) -> bool:
        """Return whether a name belongs to an operation that has not returned yet."""
        return isinstance(self._owner_by_name.get(name), DurableOperation)

    def mark_started(self, operation: DurableOperation) -> None:
        """Store that a new operation starts to do its work now."""
        self.last_returned_record = None  # That record is no longer the task's last operation.
        self.has_started_new_operation = True
        operation.began_at = time.monotonic()

    def close(self, operation: DurableOperation, outcome: Outcome | None) -> None:
        """End a call. Its name stays in use if it has returned a value, and is freed otherwise.

        A task may therefore catch the failure of "pay" and call "pay" again.
        """
        self.open_operations.pop(operation, None)
        self.open_sql_steps.pop(operation, None)
        if isinstance(outcome, RecordedStep):
            self._owner_by_name[operation.name] = None  # Still reserved, but no longer open.
            self.last_returned_record = outcome
        else:
            self._owner_by_name.pop(operation.name, None)

    def running_steps(self) -> list[DurableOperation]:
        """Return the open steps and spawns that have started."""
        return [operation for operation in list(self.open_operations) if operation.is_running]

    def watch_sql_step(self, operation: DurableOperation) -> None:
        """Remember how often an async SQL step's asyncio task has been cancelled so far.

        If that count rises before the step is closed, the step has been cancelled.
        """
        if operation.asyncio_task is not None:
            self.open_sql_steps[operation] = operation.asyncio_task.cancelling()

    def must_wait_for_cancelled_transaction(self, operation: DurableOperation) -> bool:
        """Return whether an operation must wait for a cancelled SQL step that may have committed.

        For example, a timeout cancels `gather(debit, notify)`. `gather` raises as soon as "notify"
        has ended, while the SQL step "debit" is still finding out whether it has committed. The
        handler's "refund" must not begin before that is known.
        """
        is_async_call = operation.asyncio_task is not None
        if not (self.open_sql_steps and is_async_call):
            return False
        return any(
            _was_cancelled_since_call(sql_step, cancellations_at_call)
            for sql_step, cancellations_at_call in list(self.open_sql_steps.items())
            # Waiting for itself, or for the step that has called it, would deadlock the operation.
            if sql_step is not operation and sql_step is not operation.enclosing_step
        )


def _was_cancelled_since_call(step: DurableOperation, cancellations_at_call: int) -> bool:
    """Return whether the asyncio task that awaits a step has received another `cancel()`."""
    asyncio_task = step.asyncio_task
    return asyncio_task is not None and asyncio_task.cancelling() > cancellations_at_call


def _with_number(stem: str, number: int) -> str:
    return stem if number == 1 else f"{stem}#{number}"
