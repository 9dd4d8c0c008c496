"""The operations that one run has called: their names, and which of them are still open."""

import time
from typing import Final

from raftq.app.durable.attempt import DurableAttempt
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.sleep_races import SleepRaces
from raftq.app.errors import InvalidStep
from raftq.protocol.steps import RecordedStep
from raftq.protocol.wire.envelope import HIDDEN

_CONCURRENT_ADVICE: Final = (
    "these waits are numbered in the order of their calls, which I/O outside of steps can change; "
    "name each one with step="
)


class Calls:
    """The threads of a task may share this: it changes only by single dict operations."""

    def __init__(self, attempt: DurableAttempt) -> None:
        self._attempt: Final = attempt
        self._claims: Final[dict[str, object]] = {}
        """The names of the operations that are open, or have returned a value."""
        self._numbers: Final[dict[str, int]] = {}
        """By the stem of generated names, the latest number."""
        self._transactions: Final[dict[DurableOperation, int]] = {}
        """The open async operations that have `settle`, with the count of their asyncio task's
        cancellations at the call."""
        self._keys: Final[dict[str, str]] = {}
        """The name of each step, by the name from which its idempotency key is derived."""
        self.sleeps: Final = SleepRaces(attempt)
        self.has_started_any = False
        self.open: Final[dict[DurableOperation, None]] = {}
        self.last_step: RecordedStep | None = None
        """The step that the task received last, unless another operation has begun since."""

    def claim(self, name: str, operation: DurableOperation | None = None) -> None:
        """Reserve a name for an operation, which is then open, or for a call that needs none."""
        owner = operation or object()
        if self._claims.setdefault(name, owner) is not owner:
            masked = " after secrets are masked" if self._attempt.secrets and HIDDEN in name else ""
            raise InvalidStep(
                f"the step name {name!r} is used twice in one run{masked}; give each step its own "
                "name, for example with the loop's counter in it"
            )
        if operation is not None:
            self.open[operation] = None

    def claim_key(self, name: str, original_name: str) -> None:
        """Reserve a step's idempotency key, which is derived from its name before any renaming."""
        if (owner := self._keys.setdefault(original_name, name)) != name:
            raise InvalidStep(
                f"the steps {owner!r} and {name!r} would share the record and the idempotency key "
                f"of {original_name!r}; a former name belongs to one step, and cannot be used again"
            )

    def is_claimed(self, name: str) -> bool:
        return name in self._claims

    def numbered_name(self, stem: str) -> str:
        """Return the next free one of the names "stem", "stem#2" and so on, for a signal wait."""
        number = self._numbers.get(stem, 1)
        while (name := stem if number == 1 else f"{stem}#{number}") in self._claims:
            if isinstance(self._claims.get(name), DurableOperation):  # That wait is still open.
                self._attempt.warn("concurrent_signal_waits", step=name, advice=_CONCURRENT_ADVICE)
            number += 1
        self._numbers[stem] = number
        return name

    def begin(self, operation: DurableOperation) -> None:
        self.last_step, operation.began_at = None, time.monotonic()
        self.has_started_any = True

    def close(self, operation: DurableOperation, outcome: object) -> None:
        """End a call. Unless it has returned a value, the task may call the same name again."""
        self.open.pop(operation, None)
        self._transactions.pop(operation, None)
        if isinstance(outcome, RecordedStep):
            self._claims[operation.name] = None
            self.last_step = outcome
        else:
            self._claims.pop(operation.name, None)
        self.sleeps.note_outcome(operation, outcome)

    def running_step_name(self) -> str | None:
        return next((step.name for step in list(self.open) if step.is_running), None)

    def add_transaction(self, operation: DurableOperation) -> None:
        if operation.task is not None:
            self._transactions[operation] = operation.task.cancelling()

    def follows_cancelled_transaction(self, operation: DurableOperation) -> bool:
        """Return whether another transactional step has been cancelled, and is still open.

        `gather` raises a cancellation as soon as one child has ended, while another may still be
        finding out whether it has committed. The handler's operations must wait for that.
        """
        if not self._transactions or operation.task is None:
            return False
        return any(
            other.task is not None and other.task.cancelling() > cancellations_at_call
            for other, cancellations_at_call in list(self._transactions.items())
            if other is not operation and other is not operation.outer
        )
