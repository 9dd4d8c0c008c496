"""Format a durable task's steps, its unread signals and what it waits for."""

from raftq.cli import output, times
from raftq.cli.output import counted, safe
from raftq.protocol.steps import SECRET_VALUE_PREFIX, RecordedStep, StepKind, StepList, Wait
from raftq.protocol.wire import envelope


def signal_names(wait: Wait) -> str:
    return " or ".join(map(safe, wait.signals))


def wait_fields(found: StepList) -> dict[str, object]:
    """Return the fields that describe what a suspended task waits for, and until when."""
    wait, until_ms = found.wait, found.wait_until_ms
    if wait is None:
        return {}
    if wait.signals:
        what = f"the signal {signal_names(wait)}"
    elif wait.tasks:
        unfinished = set(wait.tasks) - {each.id for each in found.children}
        what = f"{len(unfinished):,} of {counted(len(set(wait.tasks)), 'task')}"
    else:
        what = "the end of its sleep"
    return {
        "waits for": f"{what}, in the step {safe(wait.name)}",
        "until": "no timeout" if until_ms is None else times.timestamp(until_ms, times.now_ms()),
    }


def print_steps(found: StepList) -> None:
    """Print the tables of recorded steps and of unread signals, if there are any."""
    if found.steps:
        print()
        rows = [
            (safe(each.name), _outcome(each), times.short_timestamp(each.at_ms), _value(each.value))
            for each in found.steps
        ]
        columns = ("step", "outcome", "recorded", "value")
        output.print_table(columns, rows, drop=("recorded",), shorten=("step",), cut_last=True)
    if found.signals:
        print()
        unread = [
            (safe(each.name), times.short_timestamp(each.at_ms), _value(each.value))
            for each in found.signals
        ]
        output.print_table(("unread signal", "received", "value"), unread, cut_last=True)


def _outcome(step: RecordedStep) -> str:
    match step.kind:
        case StepKind.VALUE:
            return "done"
        case StepKind.SLEEP:
            return "slept"
        case StepKind.SIGNAL:
            return f"signal {safe(step.signal)}"
        case StepKind.TIMEOUT:
            return "timed out"
        case StepKind.TASKS:
            return "tasks finished"


def _value(stored: bytes) -> str:
    if stored.startswith(SECRET_VALUE_PREFIX):
        return envelope.HIDDEN
    try:
        return safe(repr(envelope.plain_value(stored))) if stored else ""
    except envelope.UNREADABLE:
        return output.printable(stored)
