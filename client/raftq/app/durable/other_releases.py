"""The checks for records that another release of a task's code has made.

A worker leaves a task to another one if it cannot reproduce what newer code has recorded. It may
skip or reorder the records of a lower version, so only a few checks remain for those.

A *try* is a failed call of a step that runs again. A new operation is *late* if a lower version has
already passed its place in the code. A *trial* is a replay with other answers of `run.patched`.
"""

import random
import time
from typing import Final

from raftq.app.durable import digests, notes
from raftq.app.durable.failures import shortened
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.notes import Note
from raftq.app.durable.operation import DurableOperation
from raftq.app.durable.patch_trials import UndeclaredPatches
from raftq.app.durable.replay import Replay
from raftq.app.durable.state import Stop
from raftq.app.errors import UnreadableResult
from raftq.app.errors.groups import leaves
from raftq.app.tasks.patch_stages import PatchStage
from raftq.protocol.commands import WaitItem
from raftq.protocol.steps import NEEDS_PREFIX, RELEASE_SIGNAL, TEMPORARY_DIVERGENCE_PREFIX

_OTHER_BRANCH: Final = Stop("the task is replayed with the other branch of a patch")
_DELAY_MS_MIN: Final = 1_000
_DELAY_MS_MAX: Final = 60_000
_NAME_CHARACTERS_MAX: Final = 128
_NEWER_ADVICE: Final = "start a worker that has this code; `raftq task why` shows the alternatives"
_random: Final = random.SystemRandom()
"""Tasks may seed the global generator."""
_REPLACED_ADVICE: Final = (
    "if the late step replaces a skipped one, that work was done twice; declare such a change with "
    "patches=[…] and run.patched, or run.options(formerly=…), and check it with `raftq replay`"
)


def check_tries(journal: StepJournal, event: str) -> None:
    """Check that this run has retried each step that failed under another version of the code.

    A failed step may have had an effect, so skipping it is a divergence. Otherwise, if the chosen
    branch of a patch has called none of the steps that failed, the run stops, and is replayed with
    the other branch. `event` is what the task did, such as "returned".
    """
    for record in journal.replay.tries:
        if not record.is_called and journal.patches.is_from_other_code(record):
            journal.state.diverge(f"the task {event} without calling the failed {record.name!r}")
    trials = _trials(journal)
    if trials and trials.has_missed_tries and trials.start_next_trial():
        journal.state.halt(_OTHER_BRANCH)


def _trials(journal: StepJournal) -> UndeclaredPatches | None:
    patches = journal.patches
    return patches if isinstance(patches, UndeclaredPatches) and not patches.needed else None


def stop_if_unreproduced(journal: StepJournal, error: BaseException | None) -> None:
    """If this code cannot replay the records, try a patch's other branch or wait for newer code."""
    state = journal.state
    cause = state.fatal or error
    if cause is None or not _is_unreproduced(journal, cause):
        return
    needed = journal.patches.needed or _needed_code(journal)
    if not needed:
        _stop_for_next_trial(journal)
        return
    # The text is stored unencrypted, so it omits the error's message, which may quote a value.
    reason = state.divergence or f"the replay raised {type(cause).__qualname__}"
    state.divergence = shortened(TEMPORARY_DIVERGENCE_PREFIX + reason)
    is_first_report = journal.recorder.has_unsent  # Otherwise an earlier run has reported it.
    if is_first_report and _stop_for_next_trial(journal):
        return  # Another branch may match the records, and then no newer code is needed.
    state.is_left_to_newer_code = True
    state.request_stop(Stop(f"the task needs {needed}", _wait_for_newer_code(journal, needed)))
    if is_first_report:
        text = journal.attempt.secrets.text(f"{type(cause).__qualname__}: {cause}")
        journal.attempt.warn("newer_code_needed", needs=needed, error=text, advice=_NEWER_ADVICE)


def _stop_for_next_trial(journal: StepJournal) -> bool:
    """Stop the run to replay it with another branch of a patch. Return False if none is left."""
    state, trials = journal.state, _trials(journal)
    if not (trials and trials.start_next_trial(has_diverged=state.fatal is not None)):
        return False
    state.divergence = None
    state.request_stop(_OTHER_BRANCH)
    return True


def _is_unreproduced(journal: StepJournal, error: BaseException) -> bool:
    """Return whether the run failed while it replayed records, and not in a new operation."""
    if journal.state.divergence is not None or journal.replay.unreached:
        return True
    if journal.calls.has_started_any:
        return False
    if isinstance(journal.state.fatal, UnreadableResult):
        return True
    # All records were reached, but the last may be a signal whose type only newer code can read.
    is_unreadable = any(isinstance(leaf, UnreadableResult) for leaf in leaves(error))
    return is_unreadable and journal.replay.newest_version() > journal.attempt.version


def _needed_code(journal: StepJournal) -> str | None:
    """Name the version, patch or signal that the records have and this code lacks, if any."""
    replay = journal.replay
    if (version := replay.newest_version()) > journal.attempt.version:
        return f"version {version}"
    next_expected = next(iter(replay.unreached), None)
    for record in reversed(replay.calls):
        # An ordinary exception may have ended the run before the `run.patched` of a later record.
        is_evidence = record.is_called or record is next_expected or journal.state.fatal
        if is_evidence and replay.is_checked(record.stored):
            for name, answer in reversed(record.patches.items()):
                if name in journal.patches.answers or record.stages.get(name) is PatchStage.DROPPED:
                    continue
                if answer and name in journal.patches.stages:
                    return f"patch {name!r} in retired_patches, or code that reaches its `if`"
                return f"patch {name!r}" if answer else f"the old branch of patch {name!r}"
    return journal.signals.unknown and f"signal {journal.signals.unknown!r}"


def _wait_for_newer_code(journal: StepJournal, code: str) -> WaitItem:
    """Return a backoff, or a wait that takes an operator's signal to let older code continue."""
    token, position = journal.attempt.token, journal.recorder.next_position()
    recorded_at_ms = max(x.stored.at_ms for x in journal.replay.calls)
    # Ignore a signal from before the latest record, because newer code has continued since then.
    if any(at_ms >= recorded_at_ms for at_ms in journal.signals.arrivals([RELEASE_SIGNAL])):
        name, note = f"{RELEASE_SIGNAL}:{position}", notes.encode(Note(is_release=True))
        return WaitItem(token, name, signals=[RELEASE_SIGNAL], position=position, note=note)
    # The delay is short during a rolling deployment, and grows after a rollback.
    waited_ms = int(time.time() * 1_000) - recorded_at_ms
    delay_ms = min(max(waited_ms // 5, 2 * _DELAY_MS_MIN), _DELAY_MS_MAX)
    name = (NEEDS_PREFIX + code)[:_NAME_CHARACTERS_MAX]
    return WaitItem(token, name, _random.randint(delay_ms // 2, delay_ms), is_backoff=True)


def check_new(journal: StepJournal, operation: DurableOperation) -> None:
    """Diverge if a new operation would repeat a lower version's work under another name.

    Also set `is_late` if the operation was inserted at a point that the task had already passed.
    """
    replay = journal.replay
    ahead = [record for record in operation.older_ahead if not record.is_called]
    same_work = [record for record in replay.older if _is_same_work(operation.note, record.note)]
    # If the task has made this call under several names, skipping one of them proves nothing.
    is_repeated_on_purpose = any(record.is_called for record in same_work)
    for record in same_work:
        if record in ahead or not is_repeated_on_purpose:
            journal.state.diverge(
                f"the new step {operation.name!r} would repeat the recorded {record.name!r}"
            )
    operation.note.is_late = bool(ahead) or _precedes_older_tries(replay)
    if operation.note.is_late:
        if patch := journal.patches.undecidable:
            journal.state.diverge(f"a lower version may have taken the other branch of {patch!r}")
        replay.late_names.append(operation.name)


def _precedes_older_tries(replay: Replay) -> bool:
    """Return whether failed steps of a lower version lie ahead, and none has been called again."""
    # Only a step's first failure in a version above 1 records that version, so compare by name.
    current_names = {
        step.name for step in replay.tries if max(step.note.version, 1) >= replay.version
    }
    is_retried = any(step.is_called and step.name not in current_names for step in replay.tries)
    return not is_retried and any(step.name not in current_names for step in replay.tries_ahead())


def _is_same_work(new: Note, old: Note) -> bool:
    if new.children and old.children:
        return not digests.of_any_job(new).isdisjoint(digests.of_any_job(old))
    return bool(new.function) and (new.function, new.arguments) == (old.function, old.arguments)


def warn_if_replaced(journal: StepJournal, *, has_returned: bool) -> None:
    """Warn if a run with a late step has skipped an older record, whose work it may repeat."""
    if skipped := journal.replay.skipped_names(has_returned):
        late = journal.replay.late_names[0]
        journal.attempt.warn(
            "steps_replaced", late=late, skipped=skipped[0], advice=_REPLACED_ADVICE
        )
