"""The step names of waits for signals that were given none, such as "signal:approved|rejected"."""

import hashlib
import re
from collections.abc import Sequence
from typing import Final

from raftq.app.tasks.durable.journal import StepJournal
from raftq.app.tasks.durable.operation import DurableOperation
from raftq.protocol.steps import StepKind

_NAMES_CHARACTERS_MAX: Final = 100
"""The part of a generated step name that lists the signals. A longer list ends with its hash."""
_GENERATED: Final = re.compile(r"signal:(.*?)(?:#\d+)?")
_CONCURRENT_ADVICE: Final = (
    "these waits are numbered in the order of their calls, which I/O outside of steps can change; "
    "name each one with step="
)


def next_name(journal: StepJournal, signals: Sequence[str]) -> str:
    """Name a wait after its signals, and number the repeated waits of one run."""
    listed = journal.secrets.text("|".join(signals))
    if len(listed) > _NAMES_CHARACTERS_MAX:
        digest = hashlib.sha256(listed.encode(errors="replace")).hexdigest()[:12]
        listed = f"{listed[:_NAMES_CHARACTERS_MAX]}~{digest}"
    number = journal.wait_numbers.get(listed, 1)
    while (name := f"signal:{listed}" + f"#{number}" * (number > 1)) in journal.claims:
        if isinstance(journal.claims.get(name), DurableOperation):
            journal.warn("concurrent_signal_waits", step=name, advice=_CONCURRENT_ADVICE)
        number += 1
    journal.wait_numbers[listed] = number
    return name


def adopted_name(journal: StepJournal, signals: Sequence[str]) -> str | None:
    """Return the oldest unclaimed wait that one of these signals ended, or that timed out on one.

    New code that adds a signal to a wait also changes the wait's name, and must keep its outcome.
    """
    candidates = [
        step
        for step in journal.replay.unread_steps()
        if step.name not in journal.claims
        and (generated := _GENERATED.fullmatch(step.name))
        and not set(signals).isdisjoint(
            generated[1].split("|") if step.kind is StepKind.TIMEOUT else [step.signal]
        )
    ]
    return min(candidates, key=lambda step: step.position).name if candidates else None
