"""Leaves a strict task to another worker if this one cannot replay what newer code has recorded.

The task is suspended in a backoff that names the code which it needs, and any worker then tries
again. With an *operator override*, older code continues it anyway.
"""

import random
import time
from typing import Final

from raftq.app.durable.code_changes.patches import NEXT_TRIAL, Patches, binding_answers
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
"""Tasks may seed the global generator."""


def retry_delay_ms(waited_ms: int) -> int:
    """Return a random delay that is short in a rolling deployment, and grows after a rollback."""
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

    def stop_if_replay_failed(self, error: BaseException | None) -> None:
        """If the replay has failed, stop the run so that other code or another branch can try.

        If neither can help, the run is not stopped, and its failure stands.

        Args:
            error: What the task's function has raised, if anything.
        """
        cause = self._state.fatal_error or error
        if cause is None or not self._has_failed_in_replay(cause):
            return
        if needed_code := self._state.needed_code_description or self._describe_needed_code():
            self._requeue_for_trial_or_suspend(needed_code, cause)
        else:
            self._requeue_for_trial_if_any()  # No code is missing, but a guess may have been wrong.

    def _has_failed_in_replay(self, error: BaseException) -> bool:
        """Return whether the run failed while it replayed records, and not in a new operation."""
        has_diverged = self._state.divergence is not None
        has_required_calls_left = bool(self._cursor.uncalled_required)
        if has_diverged or has_required_calls_left:
            return True
        if self._calls.has_begun_new_operation:
            return False  # It has got past the records.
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
        if (version := self._records.newest_version()) > self._attempt.version:
            return f"version {version}"
        if patch_description := self._describe_newest_missing_patch():
            return patch_description
        if signal := self._state.unknown_signal:
            return f"signal {signal!r}"
        return None

    def _describe_newest_missing_patch(self) -> str | None:
        """Describe the newest patch that an earlier run has answered, and that this run has not."""
        newest_records_first = reversed(self._records.call_records)
        for record in filter(self._should_know_patches_of, newest_records_first):
            for patch, took_new_branch in reversed(binding_answers(record).items()):
                if patch not in self._patches.answers:
                    return self._describe_branch(patch, is_new_branch=took_new_branch)
        return None

    def _should_know_patches_of(self, record: StepRecord) -> bool:
        """Return whether this run should have asked for the patches that a record lists."""
        has_ended_by_own_error = self._state.fatal_error is None
        if has_ended_by_own_error and not self._has_reached(record):
            return False  # The code may have those `run.patched` calls after the line that raised.
        return self._records.must_match(record.stored)  # Older code may have had other patches.

    def _has_reached(self, record: StepRecord) -> bool:
        """Return whether this run has repeated a record's call, or had to repeat it next."""
        next_required_record = next(iter(self._cursor.uncalled_required), None)
        return record.is_called or record is next_required_record

    def _describe_branch(self, patch: str, *, is_new_branch: bool) -> str:
        """Describe, for operators, the code that has a branch which this run has not taken."""
        if not is_new_branch:
            return f"the old branch of patch {patch!r}"
        if patch in self._patches.declared:  # This code declares it, but has not asked for it.
            return f"patch {patch!r} in retired_patches, or code that reaches its `if`"
        return f"patch {patch!r}"

    # ------------------------------------------------------------ stopping the run

    def _requeue_for_trial_if_any(self) -> bool:
        """Requeue the task to try other results of `run.patched`, and return whether it did.

        Only a fatal error, such as a divergence, begins the trials, but any failure continues them.
        """
        if self._state.fatal_error is None and not self._patches.is_in_trial:
            return False
        if not self._patches.start_next_trial_if_any():
            return False
        self._state.divergence = None  # Do not report to operators what the trial may resolve.
        self._state.stop_unless_stopped(NEXT_TRIAL)
        return True

    def _requeue_for_trial_or_suspend(self, needed_code: str, cause: BaseException) -> None:
        """Suspend the task for newer code, unless other results of `run.patched` may avoid that."""
        self._state.divergence = self._temporary_divergence(cause)
        # That text counts as unsent, unless an earlier run has failed alike and stored the same.
        is_repeated_failure = not self._recorder.has_unsent_records
        if is_repeated_failure:
            self._suspend_for(needed_code)  # That run has ended the trials, and logged the warning.
            return
        is_requeued = self._requeue_for_trial_if_any()
        if not is_requeued:
            self._suspend_for(needed_code)
            self._warn_code_is_needed(needed_code, cause)

    def _temporary_divergence(self, cause: BaseException) -> str:
        """Return the text that shows operators why the replay failed, until a replay succeeds."""
        # The text is stored unencrypted, so it omits the error's message.
        reason = self._state.divergence or f"the replay raised {type(cause).__qualname__}"
        return shortened(TEMPORARY_DIVERGENCE_PREFIX + reason)

    def _suspend_for(self, needed_code: str) -> None:
        """Suspend the task, so that a worker that has the needed code can take it."""
        self._state.is_waiting_for_other_code = True
        wait = self._new_wait_for(needed_code)
        self._state.stop_unless_stopped(Stop(f"the task needs {needed_code}", wait))

    def _warn_code_is_needed(self, needed_code: str, cause: BaseException) -> None:
        text = self._attempt.secrets.text(f"{type(cause).__qualname__}: {cause}")
        self._attempt.warn("newer_code_needed", needs=needed_code, error=text, advice=_NEWER_ADVICE)

    def _new_wait_for(self, needed_code: str) -> WaitItem:
        """Return the wait with which to suspend a task that needs newer code.

        That is a backoff, after which any worker tries again, unless an operator has asked that
        older code continue the task.
        """
        position = self._outbox.take_position()
        last_record_at_ms = max(record.stored.at_ms for record in self._records.call_records)
        # An override from before the last record is obsolete: newer code has continued since.
        if self._has_override_signal_since(last_record_at_ms):
            return self._wait_that_records_override(position)
        waited_ms = int(time.time() * 1_000) - last_record_at_ms
        return backoff_for_code(self._attempt.token, needed_code, retry_delay_ms(waited_ms))

    def _has_override_signal_since(self, since_ms: int) -> bool:
        """Return whether an operator has asked, since a timestamp, that older code continue."""
        arrivals_at_ms = self._records.signal_arrivals([RELEASE_SIGNAL])
        return any(at_ms >= since_ms for at_ms in arrivals_at_ms)

    def _wait_that_records_override(self, position: int) -> WaitItem:
        """Return a wait for the signal of an operator override, which has already arrived.

        The wait ends at once, and its record turns off the replay's checks of all earlier records.
        """
        return WaitItem(
            self._attempt.token,
            f"{RELEASE_SIGNAL}:{position}",
            signals=[RELEASE_SIGNAL],
            position=position,
            note=notes.encode(Note(is_operator_override=True)),
        )
