"""Derives a task's timeline from its record and from the events that the history has stored.

A task's life is a series of *runs*, which are its leases. How a run ended explains the time until
the task was due again. It was then blocked until it was ready, and queued until the next run.
Nothing is estimated: time without such a record is `unknown`, and a step without one has no start.
These periods are the *phases*, and the *rows* below them show attempts and steps. Each is a
`Bar(kind, name, start, end, outcome)`, whose end is None while it lasts.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, chain
from typing import Final, NamedTuple

from raftq.presentation.timeline_layout import laid_out, paced
from raftq.protocol.error_texts import CANCELLED_STEP, was_retried
from raftq.protocol.fields import TERMINAL_STATES, TaskState
from raftq.protocol.history import AttemptRecord
from raftq.protocol.placement import home_option
from raftq.protocol.replies import TaskStatus
from raftq.protocol.steps import NEEDS_PREFIX, FailedStep, RecordedStep, StepKind, StepList, Wait
from raftq.protocol.timeline import (
    Bar,
    Died,
    Relative,
    RunEnded,
    StepRan,
    Timeline,
    TimelineEvent,
)

UNKNOWN_TIME: Final = -1
"""The `not_before_at_ms` of a status that was derived from an older node's record."""
_WAITS: Final = ("sleep", "signal", "join")
_GAP_AFTER: Final = {
    **{kind: kind for kind in (*_WAITS, "backoff")},
    **dict.fromkeys(("failed", "crashed", "lease ran out"), "backoff"),
    **dict.fromkeys(("enqueued", "requeued", "again"), "delayed"),
}
"""The kind of the period that follows each end of a run."""
_KIND_OF_WAIT: Final = {StepKind.SLEEP: "sleep", StepKind.TASKS: "join"}
_LISTED_MS_MIN: Final = 1_000
_LISTED_SHARE_MIN: Final = 0.1
"""A later time in the queue has its own row if it is that long, or that share of the whole."""
_NOT_RECORDED: Final = (
    "Some times are unknown, because a worker or a node was too old to record them, the history "
    "is off or incomplete, or the task has too many runs and steps."
)


class _Run(NamedTuple):
    began_at_ms: int
    ended_at_ms: int | None
    end: str
    wait: str = ""
    due_at_ms: int | None = None
    ready_at_ms: int | None = None
    is_recorded: bool = False
    """Whether it has an event, so that the history was recording the timeline at its end."""


def build(
    status: TaskStatus,
    attempts: Sequence[AttemptRecord],
    steps: StepList | None,
    now_ms: int,
    events: Sequence[TimelineEvent] = (),
    children: Sequence[Relative] = (),
    *,
    is_cut: bool = False,
    ready_at_ms: int | None = None,
    pause: Callable[[], None] = lambda: None,
) -> Timeline:
    """Return the timeline of a task.

    Args:
        is_cut: Whether earlier events are missing.
        ready_at_ms: When an unfinished task became ready, 0 for its start time, or None if unknown.
        pause: Called after every few hundred rows, so that a node stays responsive.
    """
    steps = steps or StepList(status.id)
    life = _Life(status, attempts, steps, now_ms, events, is_cut, ready_at_ms)
    phases = [phase for phase in paced(life.phases(), pause) if _has_length(phase)]
    sources = (life.attempt_rows(), life.step_rows(), life.failure_rows(), life.phase_rows(phases))
    rows = list(paced(chain(*sources), pause))
    rows.sort(key=life.order)
    for bar in chain(phases, rows):
        if bar.kind == "backoff" and bar.name.startswith(NEEDS_PREFIX):
            bar.kind, bar.name = "code", f"needs {bar.name.removeprefix(NEEDS_PREFIX)}"
    totals = Counter[str]()
    for phase in phases:
        totals[phase.kind] += (phase.ended_at_ms or life.now_ms) - (phase.began_at_ms or 0)
    is_partial = is_cut or "unknown" in totals or any(row.began_at_ms is None for row in rows)
    return laid_out(
        Timeline(
            life.began_at_ms,
            life.ended_at_ms,
            dict(totals.most_common()),
            phases,
            rows,
            axis=[],
            notice=_NOT_RECORDED if is_partial else "",
        ),
        children,
        life.now_ms,
        pause,
    )


def attempt_numbers(attempts: Sequence[AttemptRecord]) -> list[int]:
    """Number attempts in succession. Their own count restarts at each step and manual retry."""
    return list(accumulate((x.number for x in attempts), lambda last, own: max(last + 1, own)))


class _Life:
    """The runs and steps of a task's current *round*, which began at its last `run.again`."""

    def __init__(
        self,
        status: TaskStatus,
        attempts: Sequence[AttemptRecord],
        steps: StepList,
        now_ms: int,
        events: Sequence[TimelineEvent],
        is_cut: bool,
        ready_at_ms: int | None,
    ) -> None:
        self._status, self._attempts, self._steps, self._is_cut = status, attempts, steps, is_cut
        self._ready_at_ms = ready_at_ms
        self._open_wait: Bar | None = None
        """What the task waits for, if `phases` has found no record of since when."""
        runs = [event for event in events if isinstance(event, RunEnded)]
        self._first = _Run(status.enqueued_at_ms, status.enqueued_at_ms, "enqueued")
        if runs and runs[0].end == "again":
            at_ms = runs.pop(0).ended_at_ms
            self._first = _Run(at_ms, at_ms, "again", is_recorded=True)
        self.began_at_ms = self._first.began_at_ms
        self._runs = self._all_runs(runs)
        self._deaths = {event.at_ms for event in events if isinstance(event, Died)}
        self._timings = {
            (x.position, x.recorded_at_ms): x for x in events if isinstance(x, StepRan)
        }
        self._step_times = sorted(step.at_ms for step in steps.steps)
        self._step_ends = {step.name: step.at_ms for step in steps.steps}
        # A step of an older worker has no position, and follows those that were stored before it.
        highest = accumulate((step.position for step in steps.steps), max)
        self._positions = [x.position or top for x, top in zip(steps.steps, highest, strict=True)]
        self._run_starts = [run.began_at_ms for run in self._runs]
        known = [self.began_at_ms, *self._step_times[-1:]]
        known += [run.ended_at_ms or run.began_at_ms for run in self._runs]
        self.now_ms = max(now_ms, *known)
        self.ended_at_ms = max(status.finished_at_ms or self.now_ms, *known)

    def _is_in_round(self, attempt: AttemptRecord) -> bool:
        return self._first.end != "again" or attempt.began_at_ms >= self.began_at_ms

    def _all_runs(self, recorded: list[RunEnded]) -> list[_Run]:
        """Return the recorded runs, and one for each attempt without an event, such as the last."""
        runs = [
            _Run(x.began_at_ms, x.ended_at_ms, x.end, x.wait, x.due_at_ms, x.ready_at_ms, True)
            for x in recorded
        ]
        recorded_keys = {(run.began_at_ms, run.end) for run in runs}
        status = self._status
        for attempt in filter(self._is_in_round, self._attempts):
            is_last = attempt is self._attempts[-1]
            is_acked = is_last and status.state is TaskState.DONE
            # The event of an ack has "done", even if the worker reported the attempt as failed.
            if (attempt.began_at_ms, "done" if is_acked else attempt.end) not in recorded_keys:
                # The task's status has only the due time of the latest lease.
                is_latest_lease = is_acked or attempt.ended_at_ms is None
                due_at_ms = status.not_before_at_ms if is_latest_lease else None
                times = (attempt.began_at_ms, attempt.ended_at_ms)
                runs.append(_Run(*times, attempt.end, "", due_at_ms, self._ready_at_ms))
        return sorted(runs, key=lambda run: run.began_at_ms)

    # ------------------------------------------------------------ phases

    def phases(self) -> Iterator[Bar]:
        """Yield the periods before, of and after each run, in order and without overlap."""
        previous, covered_until_ms = self._first, self.began_at_ms
        for run in self._runs:
            began_at_ms = max(run.began_at_ms, covered_until_ms)  # Time may have been set back.
            yield from self._between(previous, covered_until_ms, run, began_at_ms)
            covered_until_ms = max(run.ended_at_ms or 0, began_at_ms)
            ended_at_ms = run.ended_at_ms and covered_until_ms  # It stays None while the run lasts.
            yield Bar("running", "", began_at_ms, ended_at_ms, run.end)
            previous = run
        if previous.ended_at_ms is not None:
            yield from self._after_last_run(previous, covered_until_ms)

    def _after_last_run(self, last_run: _Run, from_ms: int) -> list[Bar]:
        """Return the phases since the last run. An unfinished task's current phase is left open."""
        status, end_ms = self._status, self.ended_at_ms
        if status.state in (TaskState.DONE, TaskState.LEASED):  # A later run has no record.
            return [Bar("unknown", "", from_ms, end_ms)]
        due_at_ms, ready_at_ms = status.not_before_at_ms, self._ready_at_ms
        is_cancelled_by_ancestor = status.cause is not None and not self._runs
        # A wait that has not ended lasts until the end of the timeline.
        if status.state is TaskState.SCHEDULED:
            due_at_ms = end_ms
        elif status.state is TaskState.BLOCKED or is_cancelled_by_ancestor:
            ready_at_ms = end_ms
        # `_between` needs a following run, so an empty one stands at the end of the timeline.
        next_run = _Run(end_ms, end_ms, end="", due_at_ms=due_at_ms, ready_at_ms=ready_at_ms)
        bars = self._between(last_run, from_ms, next_run, end_ms)
        periods = [bar for bar in bars if _has_length(bar)]
        if status.finished_at_ms is None:
            self._open_current_phase(periods, last_run)
        return periods

    def _open_current_phase(self, periods: list[Bar], last_run: _Run) -> None:
        """Make the last of `periods` show what an unfinished task waits for now, without an end."""
        kind, name = _current_kind(self._status, self._steps.wait, last_run)
        if periods and periods[-1].kind == kind:  # The last period continues.
            periods[-1].ended_at_ms = None
        elif periods and periods[-1].kind == "unknown":  # It is not known when the wait began.
            # A phase needs a start, so `phase_rows` shows this wait as a row instead.
            outcome = "waiting" if kind in _WAITS else ""
            self._open_wait = Bar(kind, name, began_at_ms=None, ended_at_ms=None, outcome=outcome)
        else:  # The phase begins at the end of the timeline.
            periods.append(Bar(kind, name, self.ended_at_ms, ended_at_ms=None))

    def _between(self, previous: _Run, from_ms: int, run: _Run, until_ms: int) -> Iterator[Bar]:
        """Divide the time between two runs."""

        def within(at_ms: int) -> int:
            return min(max(at_ms, from_ms), until_ms)

        if run.due_at_ms is None or run.due_at_ms == UNKNOWN_TIME:
            yield Bar("unknown", "", from_ms, until_ms)
            return
        due_at_ms = within(run.due_at_ms)
        is_dead = previous.ended_at_ms in self._deaths and previous.end not in _WAITS
        kind = _GAP_AFTER.get(previous.end, "unknown")
        explained_ms = due_at_ms
        if previous.end in _WAITS and from_ms <= self._step_ends.get(previous.wait, -1) < due_at_ms:
            explained_ms = self._step_ends[previous.wait]
        if not self._is_explained(previous, from_ms, explained_ms):
            kind = "unknown"
        yield Bar(kind, previous.wait if kind != "unknown" else "", from_ms, explained_ms)
        yield Bar("unknown", "", explained_ms, due_at_ms)
        if run.ready_at_ms is not None:
            ready_at_ms = max(within(run.ready_at_ms), due_at_ms)
            yield Bar("dead" if is_dead else "blocked", "", due_at_ms, ready_at_ms)
            yield Bar("queued", "", ready_at_ms, until_ms)
        elif is_dead and self._status.state in TERMINAL_STATES and not run.end:
            was_revived = not self._status.attempts  # The time of that retry is not recorded.
            yield Bar("unknown" if was_revived else "dead", "", due_at_ms, until_ms)
        else:
            # A retry of a dead task starts the count of attempts again.
            is_recounted = previous is not self._first and self._status.attempts <= 1
            may_be_dead = is_dead or (is_recounted and not previous.is_recorded)
            is_unclear = may_be_dead or _may_be_blocked(self._status)
            yield Bar("unknown" if is_unclear else "queued", "", due_at_ms, until_ms)

    def _is_explained(self, previous: _Run, from_ms: int, until_ms: int) -> bool:
        """Return False if runs may be missing in a period, as steps or rounds in it show."""
        if previous is self._first and (
            self._is_cut or (self._steps.rounds and not previous.is_recorded)
        ):
            return False
        if self._is_cut and not previous.is_recorded:
            return False
        times = self._step_times
        if previous.end in _WAITS:  # The wait itself ends with a step.
            until_ms -= 1
        wait = self._steps.wait if until_ms >= self.ended_at_ms - 1 else None
        if wait is not None and previous.wait != wait.name:
            # The history keeps only the first of successive waits for newer code.
            return bool(wait.needed_code) and previous.wait.startswith(NEEDS_PREFIX)
        return bisect_right(times, until_ms) <= bisect_right(times, from_ms)

    # ------------------------------------------------------------ rows

    def attempt_rows(self) -> Iterator[Bar]:
        """Yield a row for each attempt, except a success after waits that has no log to show."""
        has_waited = any(run.wait for run in self._runs)
        numbers = attempt_numbers(self._attempts)
        for index, attempt in enumerate(self._attempts):
            # Waits split an attempt into several runs, but its record covers only the last run.
            is_last_run = has_waited and attempt.end in ("done", "running")
            is_omitted = is_last_run and attempt.end == "done" and not attempt.log
            if self._is_in_round(attempt) and not is_omitted:
                times = (attempt.began_at_ms, attempt.ended_at_ms)
                name = "latest run" if is_last_run else f"attempt {numbers[index]}"
                yield Bar("attempt", name, *times, attempt.end, attempt=index)

    def step_rows(self) -> Iterator[Bar]:
        """Yield a row for each recorded step, sleep, signal wait and join."""
        runs_by_wait = {run.wait: run for run in self._runs if run.wait and run.end != "backoff"}
        for index, step in enumerate(self._steps.steps):
            if step.kind is StepKind.VALUE:
                yield Bar("step", step.name, *self._times_of(step), _outcome(step), step=index)
            else:
                yield self._wait_row(index, step, runs_by_wait.get(step.name))

    def _wait_row(self, index: int, wait: RecordedStep, suspended_run: _Run | None) -> Bar:
        """Return a wait's row, from its recorded start or else from the end of `suspended_run`."""
        kind = _KIND_OF_WAIT.get(wait.kind, "signal")
        began_at_ms, ended_at_ms = self._times_of(wait)
        if (timing := self._timings.get((wait.position, wait.at_ms))) is not None:
            began_at_ms = timing.began_at_ms  # Undo the clamp to one run, as a wait spans several.
        elif suspended_run is not None and suspended_run.ended_at_ms is not None:
            kind, began_at_ms = suspended_run.end, min(suspended_run.ended_at_ms, wait.at_ms)
        # The value of a wait for the first of several tasks is the id of that task.
        task = wait.value if wait.kind is StepKind.TASKS and wait.value else None
        return Bar(kind, wait.name, began_at_ms, ended_at_ms, _outcome(wait), step=index, task=task)

    def failure_rows(self) -> Iterator[Bar]:
        """Yield a row for each failed step, whose outcome shows what a replay would do with it."""
        records: list[RecordedStep | FailedStep] = [*self._steps.failures, *self._steps.steps]
        # A record of an older worker has no position, and counts as the newest.
        newest = {x.name: x for x in sorted(records, key=lambda x: x.position or 2**53)}
        may_replay = self._status.state not in TERMINAL_STATES or self._status.is_resumable
        for index, failure in enumerate(self._steps.failures):
            outcome = "cancelled" if failure.error == CANCELLED_STEP else "failed"
            # A step can have both a failure and a value, for example with a malformed signal.
            has_value = failure.name in self._step_ends
            if may_replay and failure.is_replayed:  # A replay raises the stored error again.
                outcome += " (retried)" if was_retried(failure.error) else " (replayed)"
            elif may_replay and newest[failure.name] is failure and not has_value:
                outcome += " (runs again)"
            yield Bar("step", failure.name, *self._times_of(failure), outcome, failure=index)

    def _times_of(self, record: RecordedStep | FailedStep) -> tuple[int | None, int]:
        """Return a step's start, if known, and end, clamped to its run's start for clock skew."""
        timing = self._timings.get((record.position, record.at_ms))
        if timing is None:
            return None, record.at_ms
        run_index = bisect_right(self._run_starts, record.at_ms) - 1
        earliest_ms = self._run_starts[run_index] if run_index >= 0 else self.began_at_ms
        # A step recorded in the millisecond in which a run began may belong to the previous run.
        if run_index > 0 and earliest_ms == record.at_ms:
            earliest_ms = self._run_starts[run_index - 1]
        return max(timing.began_at_ms, earliest_ms), max(timing.ended_at_ms, earliest_ms)

    def phase_rows(self, phases: list[Bar]) -> Iterator[Bar]:
        """Yield rows for the phases that have no attempt row or step row."""
        long_ms = min(_LISTED_MS_MIN, _LISTED_SHARE_MIN * (self.ended_at_ms - self.began_at_ms))
        first_run_ms = self._run_starts[0] if self._run_starts else self.ended_at_ms
        for phase in phases:
            began_at_ms, ended_at_ms = phase.began_at_ms or 0, phase.ended_at_ms or self.now_ms
            is_long = ended_at_ms - began_at_ms >= long_ms or phase.ended_at_ms is None
            if phase.kind == "running":  # A requeued run does not count as an attempt.
                is_listed = phase.outcome == "requeued"
            elif phase.kind in _WAITS:  # A wait that has ended has the row of its step.
                is_listed = self._step_ends.get(phase.name, -1) < began_at_ms
            elif phase.kind in ("queued", "unknown"):
                # A short phase is listed only if it is the time in the queue before the first run.
                is_listed = is_long or (phase.kind == "queued" and ended_at_ms <= first_run_ms)
            else:
                is_listed = True
            if is_listed:
                is_open_wait = phase.kind in _WAITS and phase.ended_at_ms is None
                outcome = "waiting" if is_open_wait else phase.outcome
                yield Bar(phase.kind, phase.name, began_at_ms, phase.ended_at_ms, outcome)
        if self._open_wait is not None:
            yield self._open_wait

    def order(self, row: Bar) -> tuple[int, int, int]:
        """Return a sort key: by time, then attempts (0), steps by position (1) and waits (2)."""
        at_ms = (row.ended_at_ms or self.now_ms) if row.began_at_ms is None else row.began_at_ms
        if row.step is not None:
            return at_ms, 1, self._positions[row.step]
        if row.failure is not None:
            return at_ms, 1, self._steps.failures[row.failure].position
        return at_ms, 0 if row.kind in ("attempt", "running") else 2, 0


def _has_length(period: Bar) -> bool:
    return period.began_at_ms != period.ended_at_ms


def _may_be_blocked(status: TaskStatus) -> bool:
    options = status.options
    return options is not None and bool(options.depends_on or home_option(options))


def _current_kind(status: TaskStatus, wait: Wait | None, last_run: _Run) -> tuple[str, str]:
    """Return what a task that is not running waits for, as (kind of phase, step name or "")."""
    if wait is not None:
        if wait.is_backoff:
            return "backoff", wait.name
        if wait.signals:
            return "signal", wait.name
        return ("join" if wait.tasks else "sleep"), wait.name
    if status.state is TaskState.SCHEDULED:
        return ("backoff" if _GAP_AFTER.get(last_run.end) == "backoff" else "delayed"), ""
    return ("blocked" if status.state is TaskState.BLOCKED else "queued"), ""


def _outcome(step: RecordedStep) -> str:
    match step.kind:
        case StepKind.VALUE:
            return "done"
        case StepKind.SLEEP:
            return "slept"
        case StepKind.SIGNAL:
            return f"signal {step.signal}"
        case StepKind.TIMEOUT:
            return "cancellation requested" if step.is_cancel_request else "timed out"
        case StepKind.TASKS:
            return "task finished first" if step.value else "tasks finished"
