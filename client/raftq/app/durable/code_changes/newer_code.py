"""Leaves a strict task to another worker if this one cannot replay what newer code has recorded.

The task is suspended in a backoff that names the code which it needs, and any worker then tries
again. An operator can *release* the task, so that older code continues it anyway.
"""

import random
import time
from typing import Final

from raftq.app.durable.code_changes.patches import NEXT_TRIAL, Patches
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
from raftq.app.tasks.patch_stages import PatchStage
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
        """After a failed replay, wait for newer code or try a patch's other branch.

        If neither can help, no stop is requested, and the failure stands.

        Args:
            error: What the task's function has raised, if anything.
        """
        cause = self._state.fatal_error or error
        if cause is None or not self._has_failed_in_replay(cause):
            return
        if needed_code := self._state.needed_code_description or self._find_needed_code():
            self._try_other_branch_or_suspend(needed_code, cause)
        else:
            self._stop_for_next_trial()

    def _has_failed_in_replay(self, error: BaseException) -> bool:
        """Return whether the run failed while it replayed records, and not in a new operation."""
        if self._state.divergence is not None or self._cursor.uncalled_required:
            return True  # It has diverged, or has ended before it called all required records.
        if self._calls.has_begun_new_operation:
            return False  # It has got past the records.
        if isinstance(self._state.fatal_error, UnreadableResult):
            return True  # It could not decode a recorded value.
        # All records were called, but the last may be a signal that only newer code can decode.
        is_unreadable = any(isinstance(leaf, UnreadableResult) for leaf in leaves(error))
        return is_unreadable and self._records.newest_version() > self._attempt.version

    def _find_needed_code(self) -> str | None:
        """Name the version, patch or signal that the records have and this code lacks, if any."""
        if (version := self._records.newest_version()) > self._attempt.version:
            return f"version {version}"
        for record in reversed(self._records.of_all_calls):
            if self._can_reveal_missing_patch(record) and (patch := self._unasked_patch(record)):
                return patch
        signal = self._state.unknown_signal
        return f"signal {signal!r}" if signal else None

    def _can_reveal_missing_patch(self, record: StepRecord) -> bool:
        """Return whether a patch that `record` has, and this run has not, counts as missing.

        If the task's own exception ended the run early, it never reached the `run.patched` calls
        before later records, so those prove nothing. After a fatal error, such as a divergence,
        any record counts, unless the replay does not check it.
        """
        is_next = record is next(iter(self._cursor.uncalled_required), None)
        is_reached = record.is_called or is_next
        has_fatal_error = self._state.fatal_error is not None
        return (is_reached or has_fatal_error) and self._records.must_match(record.stored)

    def _unasked_patch(self, record: StepRecord) -> str | None:
        """Describe a patch that a record's run had passed, and for which this run has no answer.

        The result names the code that the task needs, for operators. The latest such patch wins.
        """
        for name, answer in reversed(record.patch_answers.items()):
            if (
                name in self._patches.answers
                or record.declared_patches.get(name) is PatchStage.DROPPED
            ):
                continue
            if not answer:
                return f"the old branch of patch {name!r}"
            if name in self._patches.declared:  # This code declares it, but has not asked for it.
                return f"patch {name!r} in retired_patches, or code that reaches its `if`"
            return f"patch {name!r}"
        return None

    def _stop_for_next_trial(self) -> bool:
        """Requeue the task to try another branch of a patch. Return False if none is left."""
        if not self._patches.start_next_trial(has_diverged=self._state.fatal_error is not None):
            return False
        self._state.divergence = None
        self._state.stop_unless_stopped(NEXT_TRIAL)
        return True

    def _try_other_branch_or_suspend(self, needed_code: str, cause: BaseException) -> None:
        """Try another branch of a patch if one is left, or else suspend the task for newer code."""
        state = self._state
        # Operators see this text. It is stored unencrypted, so it omits the error's message.
        reason = state.divergence or f"the replay raised {type(cause).__qualname__}"
        state.divergence = shortened(TEMPORARY_DIVERGENCE_PREFIX + reason)
        # Nothing is unsent if an earlier run has failed in the same way, and has stored this text.
        is_first_report = self._recorder.has_unsent_records
        if is_first_report and self._stop_for_next_trial():
            return  # Another branch may match the records, and then no newer code is needed.
        state.is_waiting_for_other_code = True
        state.stop_unless_stopped(
            Stop(f"the task needs {needed_code}", self._wait_for(needed_code))
        )
        if is_first_report:  # Do not repeat the warning at every try.
            text = self._attempt.secrets.text(f"{type(cause).__qualname__}: {cause}")
            self._attempt.warn(
                "newer_code_needed", needs=needed_code, error=text, advice=_NEWER_ADVICE
            )

    def _wait_for(self, needed_code: str) -> WaitItem:
        """Return the wait with which to suspend a task that needs newer code.

        Usually that is a backoff, after which any worker tries again. But an operator may have sent
        the *release* signal, to let older code continue. Then it is a wait for that signal, which
        ends at once, and whose record turns off the replay's checks of all earlier records.
        """
        token, position = self._attempt.token, self._outbox.next_position()
        last_record_at_ms = max(record.stored.at_ms for record in self._records.of_all_calls)
        # Ignore a release from before the latest record, because newer code has continued since.
        releases_at_ms = self._records.signal_arrivals([RELEASE_SIGNAL])
        is_released = any(at_ms >= last_record_at_ms for at_ms in releases_at_ms)
        if is_released:
            name = f"{RELEASE_SIGNAL}:{position}"
            note = notes.encode(Note(is_operator_override=True))
            return WaitItem(token, name, signals=[RELEASE_SIGNAL], position=position, note=note)
        waited_ms = int(time.time() * 1_000) - last_record_at_ms
        return backoff_for_code(token, needed_code, retry_delay_ms(waited_ms))
