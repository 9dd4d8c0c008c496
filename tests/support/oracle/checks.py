"""Compares the history of a finished task with the reference interpreter."""

from collections import Counter
from dataclasses import dataclass, field

from tests.support.oracle import feed_checks
from tests.support.oracle import programs as p
from tests.support.oracle.history import (
    Called,
    CancelReceived,
    CancelSent,
    ChildRan,
    Continued,
    Finished,
    Joined,
    RetriedByHand,
    Saw,
    Started,
)
from tests.support.oracle.interpreter import Interpreter, Raised, Violation


@dataclass(frozen=True)
class Ending:
    """How the cluster reports the task: its state, and its result or its last error."""

    state: str
    result: int | None = None
    error: str = ""
    feed: tuple = field(default=(), repr=False)

    @classmethod
    def of(cls, job, program):
        status = job.status()
        feed = tuple(job.feed()) if program.emits else ()
        if status.state == "done":
            return cls("done", job.result(), feed=feed)
        error = status.errors[-1].partition("\n")[0] if status.state == "dead" else ""
        return cls(str(status.state), error=error, feed=feed)


@dataclass
class _Round:
    state: int
    events: list = field(default_factory=list)


@dataclass
class _Attempt:
    """A run that finished, together with the suspended and interrupted runs before it."""

    outcomes: dict[str, Saw] = field(default_factory=dict)
    joins: dict[str, Joined] = field(default_factory=dict)
    calls: list[Called] = field(default_factory=list)
    finished: Finished | None = None
    corrected: str | None = None
    """The wait that has been sent a correct signal before a manual retry."""

    @property
    def called(self):
        return {call.label for call in self.calls}


def check(program, history, ending, faults):
    """Raise Violation unless the history is one that the program permits.

    Args:
        faults: An upper bound on the injected faults, each of which can repeat unrecorded work.
    """
    try:
        rounds, interpreter = _rounds(history.events), None
        items = feed_checks.items_by_round(ending.feed)
        has_markers = any(item.kind == "retry" for item in ending.feed)
        _check_keys(rounds)
        _check_cancellation(history.events)
        for number, round_ in enumerate(rounds):
            is_last = round_ is rounds[-1]
            end = ending if is_last else Ending("done", rounds[number + 1].state)
            interpreter = Interpreter(program, round_.state, interpreter)
            _check_settled_values(round_.events)
            _check_attempts(interpreter, round_.events, history, end, faults)
            if program.emits:
                feed_checks.check_round(interpreter, items[number], has_markers)
        if len(rounds) > program.rounds or (
            ending.state == "done" and len(rounds) < program.rounds
        ):
            raise Violation("wrong ending", f"the task had {len(rounds)} rounds")
    except Violation as violation:
        feed = "".join(f"\n  {item}" for item in ending.feed)
        violation.add_note(f"{program!r}\n{ending}\n{history}{feed}")
        raise


def _rounds(events):
    """Divide the events by round. No round is skipped, resumed, or run with other arguments."""
    rounds = []
    for event in events:
        if isinstance(event, Started):
            if event.round == len(rounds):
                rounds.append(_Round(event.state))
            elif event.round != len(rounds) - 1 or event.state != rounds[-1].state:
                raise Violation("wrong round", event)
        rounds[event.round if isinstance(event, ChildRan) else -1].events.append(event)
    return rounds


def _check_cancellation(events):
    """One wait receives the request, and no sleep ends between the request and that wait."""
    is_requested, round_, receivers, ended = False, 0, set(), set()
    for event in events:
        match event:
            case Started():
                round_ = event.round
            case CancelSent():
                is_requested = True
            case CancelReceived() if not receivers:
                if event.label != (event.awaited or event.open_waits)[0]:
                    raise Violation("wrong wait cancelled", event)
            case Saw(kind="error", value="CancelRequested"):
                receivers.add((round_, event.label))
                if not is_requested or len(receivers) > 1:
                    raise Violation("wrong cancellation", event)
            case Saw(kind="value", value=0) if (round_, event.label) not in ended:
                if is_requested and not receivers:
                    raise Violation("cancellation ignored", event)
                ended.add((round_, event.label))


def _check_settled_values(events):
    values = {}
    for event in events:
        if isinstance(event, Called) and event.label in values:
            raise Violation("settled step ran again", event)
        if isinstance(event, Saw) and event.kind != "cancelled":
            if values.get(event.label, event.value) != event.value:
                raise Violation("replay saw another value", event)
            if event.kind == "value":
                values[event.label] = event.value


def _check_keys(rounds):
    """Each step of each round has one idempotency key of its own, and each child starts once."""
    events = [(at, event) for at, round_ in enumerate(rounds) for event in round_.events]
    pairs = {((at, p.step_name(x.label)), x.key) for at, x in events if isinstance(x, Called)}
    pairs |= {((at, x.label), x.task_id) for at, x in events if isinstance(x, ChildRan)}
    if not len(pairs) == len(dict(pairs)) == len({key for _, key in pairs}):
        raise Violation("effect not deduplicated", sorted(pairs))


def _attempts(events):
    attempts, corrected = [_Attempt()], None
    for event in events:
        last = attempts[-1]
        if isinstance(event, ChildRan):
            continue
        if last.finished and event.run != last.finished.run:
            # A branch that nothing waits for may not get as far in this attempt as in the last.
            attempts.append(last := _Attempt(dict(last.outcomes), dict(last.joins)))
        match event:
            case Called():
                last.calls.append(event)
                last.outcomes.pop(event.label, None)
            case Saw():
                last.outcomes.pop(event.label, None)  # The order is that of the newest run.
                last.outcomes[event.label] = event
            case Joined():
                last.joins[event.label] = event
            case Finished():
                last.finished, last.corrected = event, corrected
            case RetriedByHand():
                corrected = event.label
            case Continued():
                raise Violation("continued after InvalidStep", event)
    return attempts


def _check_attempts(interpreter, events, history, ending, faults):
    task_failures, conclusions, escapes, called = 0, 0, Counter(), set()
    for attempt in _attempts(events):
        if attempt.finished is None:
            raise Violation(
                "wrong ending", f"the function did not finish, and the task is {ending}"
            )
        outcome = interpreter.attempt(attempt, task_failures)
        called |= attempt.called
        _check_effects(interpreter.effects, attempt.calls, called, faults)
        is_error = isinstance(outcome, Raised)
        expected = outcome.text if is_error else outcome
        if attempt.finished.value != expected:
            raise Violation("wrong result", f"expected {expected}, but got {attempt.finished}")
        task_failures += is_error
        is_retried = is_error and not interpreter.is_final(outcome)
        if is_retried:
            interpreter.retry(outcome)
            escapes.update(interpreter.escaped(outcome))
        elif (conclusions := conclusions + 1) > 1 + faults:
            raise Violation("wrong ending", f"the task ran again after its outcome {expected}")
        elif is_error:
            interpreter.prepare_manual_retry(outcome)

    state = "done" if not is_error else "cancelled" if outcome.is_cancellation else "dead"
    if ending.state != state or not _is_expected_error(ending.error, str(expected)):
        raise Violation("wrong ending", f"the outcome is {expected}, but the task is {ending}")
    if not is_error and ending.result != outcome:
        raise Violation("wrong result", f"expected {outcome}, but the task is {ending}")
    if is_retried:
        _check_retries_are_exhausted(interpreter, history, outcome, escapes)
    if interpreter.missed_skips > faults:
        raise Violation("malformed signal not skipped", f"in {interpreter.missed_skips} retries")
    _check_signals(interpreter)
    _check_children(interpreter, events)


def _is_expected_error(reported, expected):
    if "InvalidStep" in reported:
        return "InvalidStep" in expected and "replay" not in reported
    return expected != "InvalidStep" or "ExceptionGroup" in reported


def check_warnings(program, history, warnings):
    """Raise Violation unless testing mode has warned of the program's mistakes, and of no other."""
    events = () if program.is_strict else history.events
    is_rejected = any(isinstance(x, Saw) and x.value == "InvalidStep" for x in events)
    if is_rejected and "operation_rejected" not in warnings:
        raise Violation("wrong warnings", f"{sorted(warnings)} for {program!r}")
    watched = {"step_changed_argument", "enqueue_outside_step", "replay_order_lost"}
    if warnings & watched != {program.mistake} & watched:
        raise Violation("wrong warnings", f"{sorted(warnings)} for {program!r}")


def _check_effects(expected, calls, called, faults):
    superseded = set()
    for call in calls:
        effect = expected.get(call.label)
        if effect is None or effect.argument != call.argument:
            raise Violation("unexpected effect", call)
        if call.label in superseded:
            raise Violation("effects out of order", call)
        superseded |= effect.after
    counts = Counter(call.label for call in calls)
    for label, effect in expected.items():
        if effect.is_required and label not in called:
            raise Violation("missing effect", label)
        if effect.tries and not effect.tries <= counts[label] <= effect.tries + faults:
            raise Violation("wrong number of tries", f"{counts[label]} of {label}")


def _check_retries_are_exhausted(interpreter, history, raised, escapes):
    if history.task_failures < p.MAX_ATTEMPTS:
        raise Violation("wrong ending", f"the task was not retried after {raised.text}")
    for label in raised.origins & interpreter.steps.keys():
        step = interpreter.steps[label]
        has_recovered = step.outage == 1 or label in history.acted_on
        if has_recovered and escapes[label] >= p.MAX_ATTEMPTS and history.calls.get(label) == 1:
            raise Violation("wrong ending", f"no retry ran {label} again")


def _check_signals(interpreter):
    """No signal is passed over. The interpreter has checked that none is received twice."""
    received = set(interpreter.signals.values())
    lost = {number - len(p.SIGNALS) for number in received if number >= len(p.SIGNALS)} - received
    if lost and not interpreter.has_abandoned_waits:
        raise Violation("lost signal", sorted(lost))


def _check_children(interpreter, events):
    for child in (event for event in events if isinstance(event, ChildRan)):
        if child.argument not in interpreter.children.get(child.label, ()):
            raise Violation("unexpected effect", child)
