"""Steps that suspend the task: a sleep, a wait for signals, and a wait for other tasks.

The cluster records whatever ends a wait as a step, so the run after it finds the wait in the
journal and continues.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Final, Generic, TypeVar

from raftq.app.errors import InvalidStep, WaitTimeout
from raftq.app.jobs.job import Job
from raftq.app.serialization.step_values import signal_type
from raftq.app.tasks.step_journal import StepJournal
from raftq.client.arguments.times import Duration, in_words, milliseconds, timestamp_ms
from raftq.protocol import limits
from raftq.protocol.commands import SuspendItem
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import Cause, TaskStatus
from raftq.protocol.steps import ChildOutcome, RecordedStep, StepKind

V = TypeVar("V")
_NAMES_CHARACTERS_MAX: Final = 100
"""The part of a generated step name that lists the signals. A longer list ends with its hash."""


@dataclass(frozen=True, slots=True)
class ReceivedSignal(Generic[V]):
    """The answer of `wait_signal`: the signal that arrived first, and its value."""

    name: str
    value: V


class Waiting:
    """One wait of a run. Creating it validates the arguments and looks it up in the journal."""

    def __init__(self, journal: StepJournal, item: SuspendItem, *kinds: StepKind) -> None:
        journal.check_may_wait()
        self._journal: Final = journal
        self._item: Final = item
        self._found: Final = journal.claim(item.name, *kinds)

    @property
    def is_recorded(self) -> bool:
        return self._found is not None

    def end(self) -> RecordedStep:
        """Return what ended the wait, or suspend the task if it has not ended.

        Raises:
            WaitTimeout: The timeout ended it.
        """
        if self._found is None:
            self._journal.suspend(self._item)
        if self._found.kind is StepKind.TIMEOUT:
            names = " or ".join(map(repr, self._item.signals))
            what = f"no signal {names} arrived" if names else "the tasks did not finish"
            raise WaitTimeout(f"{what} before the timeout of step {self._item.name!r}")
        return self._found

    async def aend(self) -> RecordedStep:
        if self._found is None:
            await self._journal.asuspend(self._item)
        return self.end()


def sleep(journal: StepJournal, name: str, duration: Duration | datetime | None) -> Waiting:
    if duration is None:
        raise InvalidStep(f"the sleep {name!r} needs a duration or a datetime, but got None")
    item = SuspendItem(journal.token, journal.checked_name(name), *_limit(duration))
    return Waiting(journal, item, StepKind.SLEEP)


def for_signal(
    journal: StepJournal,
    names: Sequence[str],
    step: str | None,
    timeout: Duration | datetime | None,
) -> Waiting:
    signals = sorted({journal.checked_name(each, "signal") for each in names})
    if not 1 <= len(signals) <= limits.SIGNALS_PER_WAIT_MAX:
        raise InvalidStep(
            f"a wait names {len(signals)} signals; expected 1 to {limits.SIGNALS_PER_WAIT_MAX}"
        )
    name = _next_name(journal, signals) if step is None else journal.checked_name(step)
    item = SuspendItem(journal.token, name, *_limit(timeout), signals=signals)
    return Waiting(journal, item, StepKind.SIGNAL, StepKind.TIMEOUT)


def _next_name(journal: StepJournal, signals: Sequence[str]) -> str:
    """Name a wait after its signals, and number the repeated waits of one run."""
    listed = journal.secrets.text("|".join(signals))
    if len(listed) > _NAMES_CHARACTERS_MAX:
        digest = hashlib.sha256(listed.encode(errors="replace")).hexdigest()[:12]
        listed = f"{listed[:_NAMES_CHARACTERS_MAX]}~{digest}"
    number = journal.wait_numbers.get(listed, 1)
    while journal.is_used(name := f"signal:{listed}" + f"#{number}" * (number > 1)):
        number += 1
    journal.wait_numbers[listed] = number
    return name


def received(journal: StepJournal, step: RecordedStep, annotation: Any) -> ReceivedSignal[Any]:
    kind = signal_type(journal.app.serializer, annotation)
    return ReceivedSignal(step.signal, kind.decode(step.value, "signal", step.signal))


def as_jobs(jobs: Any) -> list[Job[Any]]:
    listed: list[Any] = list(jobs) if hasattr(jobs, "__iter__") else [jobs]
    for each in listed:
        if not isinstance(each, Job):
            raise InvalidStep(
                f"join waits for jobs, but got {type(each).__qualname__}; pass what spawn returned"
            )
    return listed


def for_jobs(
    journal: StepJournal, name: str, jobs: Sequence[Job[Any]], timeout: Duration | datetime | None
) -> Waiting | None:
    """Return the wait for the jobs that this run has not joined yet, or None if none is needed.

    The cluster keeps one outcome for each task, and a wait reads it again. Waiting twice for a task
    that was retried in between would therefore change what the first join returns in later runs.
    """
    name = journal.checked_name(name)
    ids = dict.fromkeys([job.id.bytes for job in jobs])
    if journal.task_id.bytes in ids:
        raise InvalidStep(f"step {name!r} waits for its own task, which would never finish")
    if any(job.is_debounced for job in jobs):
        raise InvalidStep(
            f"step {name!r} waits for a debounced task, which a newer call can replace; call the "
            "job's result() inside a step instead"
        )
    if len(ids) > limits.STEP_CHILDREN_MAX:
        raise InvalidStep(
            f"step {name!r} waits for {len(ids)} tasks; the limit is {limits.STEP_CHILDREN_MAX}"
        )
    awaited = [each for each in ids if each not in journal.joined]
    item = SuspendItem(journal.token, name, *_limit(timeout), tasks=awaited)
    waiting = Waiting(journal, item, StepKind.TASKS, StepKind.TIMEOUT)
    return waiting if awaited or waiting.is_recorded else None


def fill_outcomes(journal: StepJournal, name: str, jobs: Sequence[Job[Any]]) -> None:
    """Give each job the outcome that was copied into this task, which outlives its result TTL.

    A job without one reads its outcome from the cluster.
    """
    for job in jobs:
        outcome = journal.children.get(job.id.bytes)
        if outcome is None:
            raise InvalidStep(
                f"step {name!r} waited for other tasks than {job.id}, so this run has enqueued its "
                "tasks again; start them with `spawn`, which does that once"
            )
        journal.joined.add(job.id.bytes)
        if outcome.state is not None and not outcome.is_result_omitted:
            job.end(_status_of(outcome, outcome.state, _cause_of(journal, job, outcome)))


def _cause_of(journal: StepJournal, job: Job[Any], outcome: ChildOutcome) -> Cause | None:
    """Return the task whose failure cancelled the rest of a child workflow."""
    if outcome.state is TaskState.CANCELLED:
        for each in (journal.children.get(member.bytes) for member in job.flow_ids):
            if each and each.state and each.state in (TaskState.DEAD, TaskState.EXPIRED):
                return Cause(id=each.id, queue="", state=each.state, error=each.error)
    return None


def _status_of(outcome: ChildOutcome, state: TaskState, cause: Cause | None) -> TaskStatus:
    errors = [outcome.error] if outcome.error else []
    return TaskStatus(
        outcome.id, "", state, 0, 0, 0, 0, 0, None, outcome.result, errors, 0, 0, None, cause=cause
    )


def _limit(limit: Duration | datetime | None) -> tuple[int | None, int]:
    """Return the `timeout_ms` and `until_ms` of a wait."""
    if limit is None:
        return None, 0
    try:
        if isinstance(limit, datetime):
            return None, timestamp_ms(limit)
        timeout_ms = milliseconds(limit)
    except InvalidRequest as error:
        raise InvalidStep(error.message) from None
    if timeout_ms > limits.DELAY_MS_MAX:
        raise InvalidStep(f"a task can wait for {in_words(limits.DELAY_MS_MAX)}, not for {limit!r}")
    return timeout_ms, 0
