"""Keeps the outcome of a signal wait correct when a deployment adds a name to it.

An unnamed wait gets a generated step name that lists its signals, such as "signal:a|b#2". So
another release may have recorded the same wait under another name. A *rival* is an earlier wait for
one of the same signals that is still open.
"""

import re
from collections.abc import Sequence
from typing import Final

from raftq.app.durable.drivers import StepDriver
from raftq.app.durable.journal import StepJournal
from raftq.app.durable.notes import Note
from raftq.app.durable.replay import StepRecord
from raftq.protocol.commands import WaitItem
from raftq.protocol.steps import RecordedStep, StepKind

_GENERATED: Final = re.compile(r"signal:(.*?)(?:#\d+)?")


def signals_in_name(name: str) -> set[str]:
    """Return the signals in a generated step name, and none for any other name."""
    generated = _GENERATED.fullmatch(name)
    return set(generated[1].split("|")) if generated else set()


def _can_end(step: RecordedStep, signals: Sequence[str]) -> bool:
    """Return whether the record of an unnamed wait could be that of a wait for these signals."""
    listed = signals_in_name(step.name)
    if step.kind is StepKind.TIMEOUT:
        return not listed.isdisjoint(signals)
    return bool(listed) and step.signal in signals


def recorded_name(journal: StepJournal, name: str, signals: Sequence[str]) -> str:
    """Return the name that this wait was recorded under with more or fewer signals, or `name`.

    For example, the wait "signal:a|b" takes over the record "signal:a" of an older release. Only
    records that are due at this point of the replay match, so the wait keeps its place in a race.
    """
    replay, is_branch = journal.replay, not journal.attempt.is_caller
    for record in replay.due_calls(is_branch=is_branch):
        if record.name == name:
            return name
        step, listed = record.stored, signals_in_name(record.name)
        earlier_names = (older.name for older in replay.older if older.position < record.position)
        if listed and replay.has_record(name) and name in earlier_names:
            return name  # A lower version recorded this wait under `name`, before `record`.
        if not isinstance(step, RecordedStep):
            continue
        had_fewer, had_more = listed < set(signals), listed > set(signals)
        if (had_fewer or had_more) and _can_end(step, signals):
            if record.note.has_rival and step.kind is StepKind.TIMEOUT:
                # The timeout is that of the later of two concurrent waits, and this may be the
                # earlier one. A signal is unambiguous, because it goes to the earlier wait.
                continue
            if not replay.has_record(name):
                journal.calls.claim(name)  # Later waits then get the same numbers in both releases.
            return record.name
        if had_more and not is_branch:  # Check now: a record of `name` may be a later wait's.
            diverge_if_other_signal(journal, step, signals)
    return name


def find_substitute(journal: StepJournal, signals: Sequence[str]) -> str | None:
    """Return the name of the oldest unclaimed record that can end a wait which has no record.

    Suppose that another release has recorded "signal:a|b", and this code waits only for "a". If
    that wait received "a" or timed out, this one uses its record. After "b", the replay diverges.
    """
    unclaimed = [x for x in journal.replay.unread_steps() if not journal.calls.is_claimed(x.name)]
    for step in sorted(unclaimed, key=lambda step: step.position):
        if _can_end(step, signals):
            return step.name
        if signals_in_name(step.name) > set(signals):
            diverge_if_other_signal(journal, step, signals)
    return None


def diverge_if_other_signal(
    journal: StepJournal, step: RecordedStep, signals: Sequence[str]
) -> None:
    """End a strict task if, for example, it waits for "a" and the record has the signal "b"."""
    if step.signal not in signals and journal.attempt.is_strict and journal.replay.is_checked(step):
        journal.signals.unknown = step.signal
        journal.state.diverge(f"step {step.name!r} has received the other signal {step.signal!r}")


def note_wait(journal: StepJournal, note: Note, item: WaitItem) -> None:
    """Store in a new wait's note what another release needs to recognize its record.

    A name such as "signal:a|b" already lists the signals, but may be confused with another open
    wait for one of them, its rival. `run.first` and waits with other names store their signals.
    """
    signals = set(item.signals)
    if item.is_first or signals != signals_in_name(item.name):
        note.signals = item.signals
    elif signals:
        waits = [operation.wait for operation in list(journal.calls.open) if operation.wait]
        note.has_rival = any(not signals.isdisjoint(wait.signals) for wait in waits)


def check_timeout(journal: StepJournal, item: WaitItem, record: StepRecord) -> None:
    """Diverge if other code recorded a timeout under this name that cannot be this wait's."""
    step, old_signals = record.stored, set(record.note.signals or ())
    if isinstance(step, RecordedStep) and step.kind is StepKind.TIMEOUT:  # Or a cancel request.
        cannot_expire = item.timeout_ms is None and not (item.until_ms or step.is_cancel_request)
        had_other_signals = bool(old_signals) and old_signals.isdisjoint(item.signals)
        if (cannot_expire or had_other_signals) and journal.patches.is_from_other_code(record):
            journal.state.diverge(f"step {step.name!r} has the timeout of another wait")


async def prefer_older_signal(
    journal: StepJournal, driver: StepDriver, signals: Sequence[str], record: StepRecord
) -> None:
    """Update `record`, which has woken the task, if this release waits for additional signals.

    If the old code waited for "a", this code also accepts "b", and "b" arrived first, "b" wins.
    """
    step, attempt = record.stored, journal.attempt
    # Keep an outcome that a later record, or an earlier attempt without one, may have acted on.
    if record.position != journal.replay.last_position or attempt.number > 1:
        return
    old_signals = set(record.note.signals or ()) or signals_in_name(record.name)
    are_old_signals_known = record.note.signals is not None or bool(old_signals)
    if isinstance(step, RecordedStep) and are_old_signals_known and old_signals < set(signals):
        added = sorted(set(signals) - old_signals)
        if journal.signals.arrivals(added) and attempt.combines_waits:  # Older nodes lack this.
            record.stored = await journal.recorder.widen_wait(driver, step.name, added)
