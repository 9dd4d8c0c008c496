"""The result of a repair's second dry run: whether any call has depended on the hidden failures.

A call depends on them if the task makes it when it receives the failures, and does not make it
while their steps seem to be running. A refund is such a call, so it must prevent the repair.
"""

from collections.abc import Sequence
from typing import Final

from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.repair.observed_calls import ObservedCalls
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.texts import listed_names
from raftq.protocol.steps import FailedStep


class DependentCalls:
    """Looks for the calls that the task no longer makes when some failures are hidden from it.

    Args:
        hidden_failures: The failures whose steps seemed to be still running, oldest first.
        calls: What the task has called without those failures.
        first_name_digests: The digests of what it called with them, in the first dry run.
    """

    def __init__(
        self,
        state: RunState,
        records: LoadedRecords,
        cursor: ReplayCursor,
        *,
        hidden_failures: Sequence[FailedStep],
        calls: ObservedCalls,
        first_name_digests: Sequence[int],
    ) -> None:
        self._state: Final = state
        self._cursor: Final = cursor
        self._calls: Final = calls
        self._first_name_digests: Final = first_name_digests
        self._hidden_names: Final = [failure.name for failure in hidden_failures]
        self._records_after_failures: Final = [
            record
            for record in records.call_records
            if record.position > hidden_failures[0].position
            and record.name not in self._hidden_names
        ]

    def reason_to_reject_repair(self) -> str | None:
        """Return why the failed steps must not run again, or None if they safely can."""
        cause = f"the failure of {listed_names(self._hidden_names)}"
        if missing_names := self._names_of_missing_recorded_calls():
            return f"{listed_names(missing_names)} waited for {cause}, and may have acted on it"
        if self._is_unrecorded_call_missing():
            return f"an unrecorded step waited for {cause}, and may have acted on it"
        if self._has_taken_another_path():
            how = f" ({self._state.divergence})" if self._state.divergence else ""
            return f"it has acted on {cause}, and may have undone work{how}"
        if self._state.has_asyncio_wait_timed_out:  # The task may treat a timeout like a failure.
            return f"a timeout of asyncio.wait can hide a step that has acted on {cause}"
        return None

    def _names_of_missing_recorded_calls(self) -> list[str]:
        """Return the operations that followed the failures, and are not called without them."""
        return [
            record.name
            for record in self._records_after_failures
            if not (record.is_called or _may_any_replay_skip(record))
        ]

    def _is_unrecorded_call_missing(self) -> bool:
        """Return whether a call that has no record was made only because of the failures.

        For example, the task called "refund", and the worker crashed before that was recorded.
        """
        repeated_digests = set(self._calls.name_digests())
        has_repeated_first_dry_run = repeated_digests.issuperset(self._first_name_digests)
        return not has_repeated_first_dry_run or not self._knows_call_after_failures()

    def _knows_call_after_failures(self) -> bool:
        """Return whether any call besides the failed step is recorded, or was about to begin.

        A failure is recorded only when another operation begins, so there must have been one. If
        none is known, it has left no record, and is no longer called.
        """
        is_only_failed_step_pending = len(self._calls.names_about_to_begin) == 1
        return bool(self._records_after_failures) or not is_only_failed_step_pending

    def _has_taken_another_path(self) -> bool:
        """Return whether the dry run has skipped a record, or has not reached a failed step."""
        has_reached_failed_steps = self._calls.names_about_to_begin.issuperset(self._hidden_names)
        return bool(self._cursor.uncalled_required) or not has_reached_failed_steps


def _may_any_replay_skip(record: StepRecord) -> bool:
    """Return whether even a correct replay need not repeat the call that made a record."""
    return record.is_optional or record.note.is_nested_or_threaded
