"""Format tasks, their calls, options and blocking reasons for display.

A durable task also has the values of its steps, its unread signals and what it waits for. Answers
from the history add a task's attempts and logs, and a notice of what they lack.
"""

import base64
import re
import shlex
import sys
from collections.abc import Sequence
from typing import Final, cast
from uuid import UUID

import msgspec

from raftq.cli import output
from raftq.cli.output import counted, printable, safe, times
from raftq.cli.output.settings_text import backoff_text
from raftq.cli.output.terminal import Tone, Toned, fold, width_of
from raftq.client import Reason, TaskStatus
from raftq.presentation.timeline_periods import attempt_numbers
from raftq.protocol.error_texts import was_retried
from raftq.protocol.fields import TERMINAL_STATES, TaskState
from raftq.protocol.history import AttemptRecord, Coverage, TaskReport
from raftq.protocol.options import TaskOptions
from raftq.protocol.repairs import is_request_for
from raftq.protocol.restart_points import RESTART_EFFECT, restart_points
from raftq.protocol.stacks import LiveStack
from raftq.protocol.steps import (
    INTERNAL_PREFIX,
    NEEDS_PREFIX,
    REPAIR_SIGNAL,
    SECRET_VALUE_PREFIX,
    StepList,
    TaskCode,
    Wait,
)
from raftq.protocol.waiting import TaskWait, code_advice
from raftq.protocol.wire import encoded, envelope
from raftq.protocol.wire.json_form import to_json

_TONES: Final[dict[str, Tone]] = {
    "dead": "bad",
    "failed": "bad",
    "expired": "warning",
    "retrying": "warning",
    "done": "good",
}

_ENCRYPTED_TEXT: Final = "<encrypted; only an App with its codecs can read it>"
_HEX_ID: Final = re.compile(r"\b[0-9a-f]{32}\b")
_REASON_TIMES: Final = {
    "not_before_at_ms": "not before",
    "confirm_by_ms": "until",
    "next_at_ms": "next at",
    "finished_at_ms": "since",
}
"""The details of a reason that are timestamps, with their labels."""
HISTORY_ADVICE: Final[output.Advice] = {
    "unknown_method": "this command needs nodes that keep a history; upgrade them",
    "unknown_task": "`raftq search` finds tasks by name, state and arguments",
}


def task_fields(task: TaskStatus) -> dict[str, object]:
    """Return the fields that `raftq task show` prints."""
    now = times.now_ms()
    fields: dict[str, object] = {
        "id": str(UUID(bytes=task.id)),
        "name": safe(task.name or ""),
        "queue": task.queue,
        "state": toned(task.shown_state),
        "priority": task.priority,
        "attempts": f"{task.attempts} ({task.failures} failed of {task.attempts_max}, "
        f"{task.crashes} crashed)",
        "token": task.token,
        "worker": safe(task.worker or ""),
        "enqueued": times.timestamp(task.enqueued_at_ms, now),
    }
    if task.wait is not None:
        fields["waits for"] = wait_text(task.wait, now)
    elif task.not_before_at_ms > task.enqueued_at_ms:
        fields["not before"] = times.timestamp(task.not_before_at_ms, now)
    if task.leased_at_ms is not None:
        fields["leased"] = times.timestamp(task.leased_at_ms, now)
    if task.finished_at_ms is not None:
        fields["finished"] = times.timestamp(task.finished_at_ms, now)
    if task.lag_ms is not None:
        fields["stale"] = f"by up to {times.span(task.lag_ms)}"
    if task.progress is not None:
        fields["progress"] = value_text(task, task.progress)
    if task.feed_position:
        fields["feed"] = f"at position {task.feed_position:,}; `raftq task follow` prints it"
    if task.result is not None or task.state == "done":
        fields["result"] = None if task.result is None else value_text(task, task.result)
    if task.options is not None:
        fields |= options_fields(task.options)
    if task.cause is not None:
        cause = task.cause
        began = f"task {UUID(bytes=cause.id)} of queue {cause.queue} is {cause.state}"
        fields["because"] = f"{began}: {error_line(cause.error)}" if cause.error else began
    fields |= cancellation_fields(task)
    shown = {name: value for name, value in fields.items() if value not in (None, "")}
    if "result" in fields:  # An empty result is still a result.
        shown["result"] = fields["result"]
    return shown


def cancellation_fields(task: TaskStatus | TaskReport) -> dict[str, object]:
    """Return the fields of a cancelled task whose work may still be done."""
    if task.is_resumable:
        return {"resumes": "if its dead ancestor is retried"}
    return {"replaced by": UUID(bytes=task.replaced_by)} if task.replaced_by else {}


def wait_text(wait: TaskWait, now_ms: int) -> str:
    """Return what a task waits for and how long, such as `signal approved, times out in 2d`."""
    if wait.until_ms is None:
        return f"{safe(wait.text)}, no timeout"
    if wait.is_backoff and wait.step.startswith(NEEDS_PREFIX):
        return safe(wait.text)  # It waits for newer code; `until_ms` is only the next check.
    verb = "times out" if wait.signals or wait.tasks else "ends"
    return f"{safe(wait.text)}, {verb} in {times.span(wait.until_ms - now_ms)}"


def toned(state: str) -> Toned:
    return Toned(state, _TONES.get(state, "plain"))


def value_text(task: TaskStatus | TaskReport, stored: bytes) -> str:
    """Format a task's result or progress, decoding it if an App wrote it."""
    if why := encoded.why_hidden(stored):
        return f"<{why}>"
    value = envelope.json_value(stored) if task.is_call else None
    return safe(stored.decode(errors="backslashreplace") if value is None else repr(value))


def readable_text(text: str) -> str:
    """Return an error or a log, with an explanation in place of its ciphertext if it has any."""
    plain = encoded.without_ciphertext(text)
    return text if plain == text else plain.replace(encoded.TEXT_NOTICE, _ENCRYPTED_TEXT)


def error_line(error: str) -> str:
    """Return the line of an error that names the exception.

    An App's worker writes that line first, whereas a Python traceback has it last.
    """
    lines = error.strip().splitlines() or [""]
    return safe(lines[-1] if lines[0].startswith("Traceback") else lines[0])


def error_lines(error: str) -> list[str]:
    """Format an error as Python does: the traceback, followed by the exception."""
    error = readable_text(error)
    head, begins, calls = error.partition("\n\nTraceback")
    if begins:
        has_exception = head.partition("\n")[0].strip(": ") in calls
        error = f"Traceback{calls.rstrip()}" + ("" if has_exception else f"\n{head}")
    return [safe(line) for line in error.expandtabs().splitlines()]


def options_fields(options: TaskOptions) -> dict[str, object]:
    given = msgspec.to_builtins(to_json(options))
    fields = {_label(name): _option(name, value) for name, value in given.items()}
    if options.backoff is not None:
        fields["backoff"] = backoff_text(options.backoff)
    return fields


def _label(name: str) -> str:
    return name.removesuffix("_ms").removesuffix("_at").replace("_", " ")


def _option(name: str, value: object) -> object:
    if name.endswith("_at_ms") and isinstance(value, int):
        return times.timestamp(value, times.now_ms())
    if name.endswith("_ms") and isinstance(value, int):
        return times.duration(value)
    if isinstance(value, list):
        return ", ".join(map(str, cast("list[object]", value)))
    return printable(value.encode()) if isinstance(value, str) else value


def reason_text(reason: Reason) -> str:
    """Format a reason from `why`, with hyphenated ids and readable times."""
    text = safe(reason.text)
    if "fair_key" not in reason.facts:  # A tenant's id may look like that of a task.
        text = _HEX_ID.sub(lambda match: str(UUID(match[0])), text)
    now = times.now_ms()
    for name, word in _REASON_TIMES.items():
        at_ms = reason.facts.get(name)
        if isinstance(at_ms, int):
            text += f"; {word} {times.timestamp(at_ms, now)}"
    left_ms = reason.facts.get("lease_left_ms")
    if isinstance(left_ms, int):
        text += f"; its lease expires in {times.span(left_ms)} unless it is extended"
    return text


def call_json(payload: bytes | None) -> dict[str, object]:
    """Return a payload's call as JSON. `call` is None if the payload is missing or not an App's.

    The raw payload is omitted if the call has secret arguments.
    """
    stored = None if payload is None else base64.b64encode(payload).decode()
    call = envelope.call_of(payload or b"")
    if call is None:
        return {"call": None, "payload_base64": stored}
    if why := envelope.why_arguments_hidden(payload):
        hidden = {"task": call.name, "args": None, "kwargs": None, "headers": None, "hidden": why}
        return {"call": hidden, "payload_base64": stored}
    secret = call.extras.secret

    def shown(place: int | str, argument: msgspec.Raw) -> object:
        return envelope.HIDDEN if place in secret else envelope.json_value(bytes(argument))

    decoded = {
        "task": call.name,
        "args": [shown(*pair) for pair in enumerate(call.args)],
        "kwargs": {name: shown(name, value) for name, value in call.kwargs.items()},
        "headers": call.extras.headers,
    }
    return {"call": decoded, "payload_base64": None if secret else stored}


def call_fields(payload: bytes | None) -> dict[str, object]:
    """Return the display fields of a payload: its function call, or else its bytes."""
    if payload is None:
        return {}
    call = envelope.call_of(payload)
    if call is None:
        return {"payload": printable(payload)}
    fields: dict[str, object] = {"call": envelope.call_text(payload)}
    if why := envelope.why_arguments_hidden(payload):
        fields["arguments"] = why
    if headers := call.extras.headers:
        fields["headers"] = safe(", ".join(f"{name}={value!r}" for name, value in headers.items()))
    return fields


def signal_names(wait: Wait) -> str:
    return " or ".join(map(safe, wait.signals))


def step_names(names: Sequence[str]) -> str:
    return ", ".join(map(safe, names)) or "none"


def wait_fields(steps: StepList, wait: Wait) -> dict[str, object]:
    """Return the fields that describe what a suspended task waits for, and until when."""
    if code := wait.needed_code:
        return {"waits for": f"newer code ({safe(code)})", "remedy": code_advice(steps.id, code)}
    until_ms = steps.wait_until_ms
    types = "; ".join(f"{name}: {text}" for name, text in (wait.value_types or {}).items())
    return {
        "waits for": _awaited(steps, wait),
        **({"expects": safe(types)} if types else {}),
        "until": "no timeout" if until_ms is None else times.timestamp(until_ms, times.now_ms()),
    }


def stack_fields(stack: LiveStack | None) -> dict[str, object]:
    if stack is None:
        return {}
    fields = {
        "running step": ", ".join(stack.steps),
        "running in": stack.place,
        "unchanged for": times.span(stack.unchanged_ms) if stack.unchanged_ms else "",
    }
    return {name: safe(text) for name, text in fields.items() if text}


def code_fields(code: TaskCode) -> dict[str, object]:
    versions = [str(version) for version in code.versions]
    if code.is_encrypted:
        versions.append("<encrypted>")
    fields = {"version": versions, "patches": code.patches}
    return {name: safe(", ".join(values)) for name, values in fields.items() if values}


def lifecycle_fields(steps: StepList, is_finished: bool) -> dict[str, object]:
    """Return the fields about a task's rounds, a requested cancellation, and closed signals."""
    fields: dict[str, object] = {}
    if steps.rounds:
        fields["round"] = (
            f"{steps.rounds + 1:,}, after {counted(steps.rounds, 'call')} of run.again"
        )
    if steps.is_cancel_requested:
        text = "requested"
        if steps.cancel_by_ms is not None and not is_finished:
            text += f"; the grace period ends {times.timestamp(steps.cancel_by_ms, times.now_ms())}"
        fields["cancellation"] = Toned(text, "warning")
    if steps.is_closed and not is_finished:
        fields["signals"] = "closed, so new ones are rejected"
    return fields


def _awaited(steps: StepList, wait: Wait) -> str:
    if wait.is_backoff:
        return f"the next try of the step {safe(wait.name)}"
    events = [f"the signal {signal_names(wait)}"] if wait.signals else []
    tasks = set(wait.tasks)
    if tasks and wait.is_first:
        events.append(f"any of {len(tasks):,} tasks" if len(tasks) > 1 else "1 task")
    elif tasks:
        unfinished = tasks - {child.id for child in steps.children}
        events.append(f"{len(unfinished):,} of {counted(len(tasks), 'task')}")
    return f"{' or '.join(events) or 'the end of its sleep'}, in the step {safe(wait.name)}"


def print_advice_and_signals(steps: StepList, state: TaskState | None) -> None:
    """Explain replayed failures, and list unread signals. `state` is None after an eviction."""
    may_replay = state is not None and state not in TERMINAL_STATES
    replayed = [failure for failure in steps.failures if failure.is_replayed]
    # A failure needs no advice if its step was tried again within the same attempt.
    failed = [failure.name for failure in replayed if not was_retried(failure.error)]
    if may_replay and failed:
        print("\nA replayed failure is repeated without running its step.")
        if state is TaskState.DEAD:
            _print_ways_to_rerun(steps, failed[-1])
    if signals := [signal for signal in steps.signals if signal.name != REPAIR_SIGNAL]:
        print()
        unread = [
            (
                safe(signal.name),
                times.short_timestamp(signal.at_ms),
                stored_value_text(signal.value),
            )
            for signal in signals
        ]
        output.print_table(("unread signal", "received", "value"), unread, cut_last=True)


def _print_ways_to_rerun(steps: StepList, failed: str) -> None:
    repeated = step_names(restart_points(steps).repeated(failed))
    warning = f"A retry from a step {RESTART_EFFECT}. Successful steps that it repeats: {repeated}"
    ended = {step.name for step in steps.steps} | {x.name for x in steps.failures if x.is_replayed}
    unfinished = {failure.name for failure in steps.failures} - ended
    if any(not name.startswith(INTERNAL_PREFIX) for name in unfinished):
        print(f"First continue its unfinished steps:\n    raftq task retry {steps.uuid}")
    if any(x.name == REPAIR_SIGNAL and is_request_for(x.value, steps) for x in steps.signals):
        print("The last repair ran no step: it was rejected, or its worker was older than 0.4.0.")
    print("To run only the failed steps again, and keep the successful ones:")
    print(f"    raftq task repair {steps.uuid}")
    print(*fold(warning, width_of(sys.stdout)), sep="\n")
    print(f"    raftq task retry {steps.uuid} --from-step {shlex.quote(safe(failed))}")


def stored_value_text(stored: bytes) -> str:
    """Format the value of a step, a signal or a feed item."""
    if why := encoded.why_hidden(stored):
        return f"<{why}>"
    if stored.startswith(SECRET_VALUE_PREFIX):
        return envelope.HIDDEN
    try:
        return safe(repr(envelope.plain_value(stored))) if stored else ""
    except envelope.UNREADABLE:
        return printable(stored)


def report_coverage(coverage: Coverage) -> None:
    """Print what an answer lacks, if anything, to stderr."""
    if coverage.notice:
        output.notify(f"note: {safe(coverage.notice)}")


def record_fields(report: TaskReport) -> dict[str, object]:
    """Return the fields of a task that is only in the history."""
    task, now = report.task, times.now_ms()
    fields: dict[str, object] = {
        "id": task.uuid,
        "name": safe(task.name or ""),
        "queue": task.queue,
        "state": toned(task.state),
        "attempts": task.attempts,
        "enqueued": times.timestamp(task.enqueued_at_ms, now),
        "finished": task.finished_at_ms and times.timestamp(task.finished_at_ms, now),
        "result": report.result and value_text(report, report.result),
        **cancellation_fields(report),
    }
    return {name: value for name, value in fields.items() if value not in (None, "", b"")}


def relation_fields(report: TaskReport) -> dict[str, object]:
    fields: dict[str, object] = {
        "own id": safe(report.task.own_id or ""),
        "workflow": report.workflow and UUID(bytes=report.workflow),
        "schedule": report.schedule,
    }
    return {name: value for name, value in fields.items() if value}


def print_logs(attempts: Sequence[AttemptRecord], *, all_logs: bool) -> None:
    logged = [(n, x) for n, x in zip(attempt_numbers(attempts), attempts, strict=True) if x.log]
    for number, attempt in logged if all_logs else logged[-1:]:
        lines = readable_text(attempt.log).expandtabs().rstrip("\n").split("\n")
        print(f"\nthe log of attempt {number}", *(f"  {safe(x)}" for x in lines), sep="\n")
    if len(logged) > 1 and not all_logs:
        print(f"\n--all-logs shows the logs of {len(logged)} attempts")
