"""The dry runs of `raftq task repair`, which runs only the failed steps of a dead task again.

Suppose that "ship" has failed. Running it again is safe unless the task has acted on that failure,
for example with a refund. Two dry runs find that out. Each replays the task, stops before any new
operation begins, and requeues the task:

1. The first, or *baseline*, dry run replays the records as they are. It stores which calls the task
   makes, even those without a record, and chooses the failures to repair (`choice.py`).
2. The second dry run *hides* those failures: it replays the task as if "ship" were still running.
   If a call such as the refund is now missing, the repair is rejected (`dependent_calls.py`).
   Otherwise the repair *withdraws* the failures, so that the next run calls "ship" again.

After a successful repair, the task is in the state of one whose worker died in these steps.
"""

import asyncio
from collections.abc import Iterable
from typing import Any, Final, NoReturn

from raftq.app.durable.repair.observed_calls import ObservedCalls
from raftq.app.durable.repair.request import RepairRequest
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.operation import DurableOperation
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.stops import Stop
from raftq.app.errors import InvalidStep
from raftq.protocol.repairs import NOT_REPAIRED

END_OF_DRY_RUN: Final = Stop("the task was replayed to check its repair")
_UNWIND_SECONDS: Final = 1.0
"""After this time, a function that has not noticed the end of its dry run is cancelled."""


class Repair:
    """Observes the calls of a dry run, and ends it before any new operation begins.

    It does nothing unless `start` is called. `ending/dry_run_end.py` evaluates what it observed.
    """

    def __init__(self, attempt: DurableAttempt, state: RunState) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self.is_dry_run = False
        self.request: RepairRequest
        """The operator's request, which only a dry run has."""
        self.observed_calls: Final = ObservedCalls()
        self._cancelled_function_task: asyncio.Task[Any] | None = None
        """The asyncio task of the task's function, if the dry run had to cancel it."""

    def start(self, request: RepairRequest) -> None:
        """Make this run the next dry run of a pending repair.

        Raises:
            InvalidStep: The task is an `@app.task`. It may have effects outside of steps, which a
                dry run would repeat.
        """
        self.is_dry_run = True
        self.request = request
        if not self._attempt.is_strict:
            advice = "declare it with @app.durable, deploy that, and repair it again"
            self._state.raise_fatal(InvalidStep(f"{NOT_REPAIRED}: {advice}"))

    def postpone_if_pending(self) -> None:
        """Make this an ordinary run, which leaves any request for a repair to another worker."""
        self.is_dry_run = False

    @property
    def is_baseline_dry_run(self) -> bool:
        """Whether this is the first of the two dry runs, which replays the records as they are."""
        return not self.request.progress.has_chosen_failures

    def on_call(self, operation: DurableOperation) -> None:
        self.observed_calls.add(operation)

    def end_dry_run(self, open_operations: Iterable[DurableOperation]) -> NoReturn:
        """Note which new operations are about to begin, and raise `Suspended` before any does."""
        new_names = {operation.name for operation in open_operations if operation.is_new}
        self.observed_calls.names_about_to_begin = new_names
        if self._attempt.is_async:
            # `Suspended` unwinds only the calling asyncio task. The task's function may be waiting
            # for something else, such as a queue, and would then never end.
            function_task: Any = self._attempt.function_thread_or_task
            loop = asyncio.get_running_loop()
            loop.call_later(_UNWIND_SECONDS, self._cancel_unless_ended, function_task)
        self._state.stop_and_raise(END_OF_DRY_RUN)

    def _cancel_unless_ended(self, function_task: asyncio.Task[Any]) -> None:
        """Cancel the task's function if the `Suspended` that ends a dry run has not reached it."""
        if not self._state.has_function_ended and function_task.cancel():
            self._cancelled_function_task = function_task  # For `uncancel_function`.

    def uncancel_function(self) -> bool:
        """Undo any `cancel()` by the dry run, so that it is not mistaken for an interrupt.

        Returns:
            True if the dry run has cancelled the function, and nothing else has. False if the dry
            run has not cancelled it, or if another cancellation, such as a time limit, remains.
        """
        function_task = self._cancelled_function_task
        if function_task is None:
            return False
        remaining_cancellation_count = function_task.uncancel()
        return remaining_cancellation_count == 0

    def release(self) -> None:
        """Drop the references to the operations and asyncio tasks of a run that has ended."""
        self.is_dry_run = False
        self.observed_calls.release()
        self._cancelled_function_task = None
