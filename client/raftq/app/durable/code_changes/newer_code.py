"""Leaves a strict task to another worker if this one cannot replay what newer code has recorded.

The task is suspended in a backoff that names the code which it needs, and any worker then tries
again. With an *operator override*, older code continues it anyway.
"""

import random
import time
from typing import Final

from raftq.app.durable.code_changes.patches import (
    NEXT_TRIAL,
    Patches,
    answers_except_dropped_patches,
)
from raftq.app.durable.recording.outbox import RecordOutbox
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.records import notes
from raftq.app.durable.records.cursor import ReplayCursor
from raftq.app.durable.records.loaded import LoadedRecords
from raftq.app.durable.records.notes import Note
from raftq.app.durable.records.record import StepRecord
from raftq.app.durable.run.attempt import DurableAttempt
from raftq.app.durable.run.calls import Calls
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.stops import Stop
from raftq.app.durable.run.texts import shortened
from raftq.app.errors import UnreadableResult
from raftq.app.errors.groups import leaves
from raftq.protocol.commands import WaitItem
from raftq.protocol.steps import NEEDS_PREFIX, RELEASE_SIGNAL, TEMPORARY_DIVERGENCE_PREFIX

_DELAY_MS_MIN: Final = 2_000
_DELAY_MS_MAX: Final = 60_000
_NAME_CHARACTERS_MAX: Final = 128
_NEWER_ADVICE: Final = "start a worker that has this code; `raftq task why` shows the alternatives"
_random: Final = random.SystemRandom()
"""This is not the global generator, because tasks may seed that."""


def retry_delay_ms(waited_ms: int) -> int:
    """Return a random delay before the next replay of a task that is waiting for other code.

    The delay grows with the time already waited: a rolling deployment supplies the code within
    moments, but after a rollback the code stays missing.
    """
    longest_ms = min(max(waited_ms // 5, _DELAY_MS_MIN), _DELAY_MS_MAX)
    return _random.randint(longest_ms // 2, longest_ms)


def backoff_for_code(token: int, needed_code: str, delay_ms: int) -> WaitItem:
    """Return a backoff whose name shows operators which code the task is waiting for."""
    name = (NEEDS_PREFIX + needed_code)[:_NAME_CHARACTERS_MAX]
    return WaitItem(token, name, delay_ms, is_backoff=True)


class NewerCode:
    """Suspends a task whose replay has failed because newer code than this worker's has run it."""

    def __init__(
        self,
        attempt: DurableAttempt,
        state: RunState,
        calls: Calls,
        records: LoadedRecords,
        cursor: ReplayCursor,
        patches: Patches,
        outbox: RecordOutbox,
        recorder: StepRecorder,
    ) -> None:
        self._attempt: Final = attempt
        self._state: Final = state
        self._calls: Final = calls
        self._records: Final = records
        self._cursor: Final = cursor
        self._patches: Final = patches
        self._outbox: Final = outbox
        self._recorder: Final = recorder

    def try_branches_or_suspend_if_replay_failed(self, error: BaseException | None) -> None:
        """If the replay has failed, let the task try other branches or wait for newer code.

        If neither can help, the run is not stopped, and fails as usual.

        Args:
            error: What the task's function has raised, if anything.
        """
        cause = self._state.fatal_error or error
        if cause is None or not self._has_failed_in_replay(cause):
            return
        if needed_code := self._describe_needed_code():
            self._try_other_branch_or_suspend(needed_code, cause)
        else:
            # There is no code to wait for, so only another result of `run.patched` can help.
            self._requeue_if_other_branch_is_untried()

    def _has_failed_in_replay(self, error: BaseException) -> bool:
        """Return whether the run failed while it replayed records, and not in a new operation."""
        has_diverged = self._state.divergence is not None
        has_required_calls_left = bool(self._cursor.uncalled_required)
        if has_diverged or has_required_calls_left:
            return True
        if self._calls.has_started_new_operation:
            return False  # The run had replayed all records before it failed.
        return self._has_failed_to_decode_record(error)

    def _has_failed_to_decode_record(self, error: BaseException) -> bool:
        """Return whether the run has failed at a recorded value that newer code may decode."""
        is_step_value_unreadable = isinstance(self._state.fatal_error, UnreadableResult)
        if is_step_value_unreadable:
            return True
        # An unreadable signal is not fatal, and may simply be malformed. Only the records of a
        # higher version suggest that newer code can decode it.
        is_signal_unreadable = any(isinstance(leaf, UnreadableResult) for leaf in leaves(error))
        return is_signal_unreadable and self._records.newest_version() > self._attempt.version

    # ------------------------------------------------------------ which code the task needs

    def _describe_needed_code(self) -> str | None:
        """Describe the version, patch or signal that the records have and this code lacks."""
        if self._state.needed_code_description:
            return self._state.needed_code_description  # A check of the declared patches set this.
        if (version := self._records.newest_version()) > self._attempt.version:
            return f"version {version}"
        if patch_description := self._describe_newest_missing_patch():
            return patch_description
        if signal := self._state.unknown_signal:
            return f"signal {signal!r}"
        return None

    def _describe_newest_missing_patch(self) -> str | None:
        """After a failed replay, describe the code that has a patch which this run has missed.

        A patch is missed if an earlier run has called `run.patched` for it, and this run has not.
        """
        has_task_raised_own_error = self._state.fatal_error is None
        for record in reversed(self._records.call_records):
            if has_task_raised_own_error and not self._is_called_or_next_required(record):
                continue  # This code may call `run.patched` after the line that raised.
            is_from_older_code = not self._records.must_match(record.stored)
            if is_from_older_code:
                continue  # This code need not have the patches of older code.
            for patch, answer in reversed(answers_except_dropped_patches(record).items()):
                if patch not in self._patches.answers:
                    return self._describe_code_with_branch(patch, is_new_branch=answer)
        return None

    def _is_called_or_next_required(self, record: StepRecord) -> bool:
        """Return whether the replay has repeated a record's call, or must repeat that call next."""
        return record.is_called or record is next(iter(self._cursor.uncalled_required), None)

    def _describe_code_with_branch(self, patch: str, *, is_new_branch: bool) -> str:
        """Describe, for operators, the code that can continue a task on one branch of a patch."""
        if not is_new_branch:
            return f"the old branch of patch {patch!r}"
        if patch in self._patches.declared:
            # This code has the patch, but has not reached its `if run.patched(…)`. The task needs
            # code that reaches the `if`, or code that has retired the patch and so has no `if`.
            return f"patch {patch!r} in retired_patches, or code that reaches its `if`"
        return f"patch {patch!r}"

    # ------------------------------------------------------------ stopping the run

    def _requeue_if_other_branch_is_untried(self) -> bool:
        """After a failed replay, requeue the task for a trial, and return whether it was requeued.

        A trial is a replay with other results of `run.patched`. Only a fatal error, such as a
        divergence, leads to the first trial, but any failure of a trial leads to the next one.
        """
        if self._state.fatal_error is None and not self._patches.is_in_trial:
            return False
        has_stored_next_trial = self._patches.store_next_trial_if_any()
        if not has_stored_next_trial:
            return False
        self._state.divergence = None  # Do not report to operators what the trial may resolve.
        self._state.stop_unless_stopped(NEXT_TRIAL)
        return True

    def _try_other_branch_or_suspend(self, needed_code: str, cause: BaseException) -> None:
        """Handle a replay that has failed because this worker seems to lack `needed_code`.

        The task is first requeued to try other results of `run.patched`. When none are left, it is
        suspended until a worker has that code, and a warning is logged once.
        """
        self._state.divergence = self._divergence_message_while_waiting(cause)
        if self._has_earlier_run_stored_same_divergence():
            # The earlier run has already tried the other results, and logged the warning.
            self._suspend_for(needed_code)
            return
        is_requeued = self._requeue_if_other_branch_is_untried()
        if not is_requeued:
            self._suspend_for(needed_code)
            self._warn_code_is_needed(needed_code, cause)

    def _has_earlier_run_stored_same_divergence(self) -> bool:
        """Return whether the cluster already has this run's divergence message and records."""
        # `has_unsent_records` is also True if `state.divergence` differs from the stored one.
        return not self._recorder.has_unsent_records

    def _divergence_message_while_waiting(self, cause: BaseException) -> str:
        """Return the message that shows operators why the task is waiting for other code."""
        # The message is stored unencrypted, so it has only the class of `cause`, and not its text.
        reason = self._state.divergence or f"the replay raised {type(cause).__qualname__}"
        return shortened(TEMPORARY_DIVERGENCE_PREFIX + reason)

    def _suspend_for(self, needed_code: str) -> None:
        """Suspend the task, so that a worker that has the needed code can take it."""
        self._state.is_waiting_for_other_code = True
        wait = self._new_wait_for(needed_code)
        self._state.stop_unless_stopped(Stop(f"the task needs {needed_code}", wait))

    def _warn_code_is_needed(self, needed_code: str, cause: BaseException) -> None:
        if self._attempt.is_deployment_check:
            return  # The check returns this as a finding.
        text = self._attempt.secrets.text(f"{type(cause).__qualname__}: {cause}")
        self._attempt.warn("newer_code_needed", needs=needed_code, error=text, advice=_NEWER_ADVICE)

    def _new_wait_for(self, needed_code: str) -> WaitItem:
        """Return the wait with which to suspend a task that needs newer code.

        That is usually a backoff, after which any worker tries again. If an operator has sent the
        signal that lets older code continue, it is a wait that receives and records that signal.
        """
        position = self._outbox.take_position()  # A backoff leaves this position unused.
        last_record_at_ms = max(record.stored.at_ms for record in self._records.call_records)
        # An override from before the last record is obsolete: newer code has continued since.
        if self._has_override_signal_since(last_record_at_ms):
            return self._new_wait_for_override_signal(position)
        waited_ms = int(time.time() * 1_000) - last_record_at_ms
        return backoff_for_code(self._attempt.token, needed_code, retry_delay_ms(waited_ms))

    def _has_override_signal_since(self, since_ms: int) -> bool:
        """Return whether an operator has asked, since a timestamp, that older code continue."""
        arrivals_at_ms = self._records.signal_arrivals([RELEASE_SIGNAL])
        return any(at_ms >= since_ms for at_ms in arrivals_at_ms)

    def _new_wait_for_override_signal(self, position: int) -> WaitItem:
        """Return a wait for the signal with which an operator has let older code continue the task.

        The signal has arrived, so the cluster ends the wait at once, and records it with its note.
        Later replays find the note, and do not check any earlier record.
        """
        return WaitItem(
            self._attempt.token,
            f"{RELEASE_SIGNAL}:{position}",
            signals=[RELEASE_SIGNAL],
            position=position,
            note=notes.encode(Note(is_operator_override=True)),
        )
