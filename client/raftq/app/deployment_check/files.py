"""The file with the saved records of one task, and the test API that writes and replays it.

By default, secrets are removed from the records, and stand-ins take their places. A *label*,
such as "argument 0", names a value. A *note* is a step's replay metadata, which includes digests.
"""

import dataclasses
import json
import os
import zlib
from collections.abc import Collection, Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final, TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from raftq.app.deployment_check import patch_checks
from raftq.app.deployment_check.records import TaskRecords, fetch_records, run_on_new_loop
from raftq.app.deployment_check.replayer import Replayer, ReplayFinding, ReplayReport, diverted
from raftq.app.durable.failures.exceptions.format import Error, Opaque, Value
from raftq.app.durable.records import notes
from raftq.app.errors import UndecodableValue
from raftq.app.errors.remote_error import RemoteError
from raftq.app.jobs.job import Job
from raftq.app.serialization import envelope
from raftq.app.serialization.secrets import SecretMask
from raftq.app.serialization.serializer import Serializer
from raftq.app.serialization.value_types import decode_untyped, encode_signal
from raftq.app.tasks.arguments import CallArguments
from raftq.app.tasks.task import Invocation
from raftq.app.testing.memory_access import AppUnderTest
from raftq.client.async_client import AsyncClient
from raftq.common.paths import expand_home
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.options import TaskOptions
from raftq.protocol.replies import TaskStatus
from raftq.protocol.steps import (
    SECRET_VALUE_PREFIX,
    ChildOutcome,
    FailedStep,
    RecordedStep,
    StepKind,
    StepList,
)
from raftq.protocol.wire.envelope import HIDDEN, by_place, json_value

FORMAT: Final = 1
TIMEOUT_SECONDS: Final = 30.0
_BEFORE_ALL_STEPS: Final = -1
S = TypeVar("S", RecordedStep, FailedStep)
R = TypeVar("R", ChildOutcome, TaskStatus)
_STAND_INS: Final[dict[type, object]] = {bytes: HIDDEN.encode(), int: 987_654_321}
"""Any other type gets a string. The number is masked in step names, so it must be a rare one."""


class _File(Struct):
    """A JSON file. `task` and `steps` are only for the people who review it."""

    raftq_records: int
    task: str
    steps: list[str]
    omitted: list[str]
    """The labels of the values that have stand-ins."""
    omits_exceptions: bool
    records: bytes
    """`TaskRecords` as MessagePack, which may be encrypted."""


class RecordsWriter(Struct):
    app: AppUnderTest
    decrypt: bool
    reveal_secrets: bool

    def write(self, records: TaskRecords, report: ReplayReport, path: Path) -> None:
        omitted: list[str] = []
        if not self.reveal_secrets:
            records, omitted = redacted(self.app, records, report.public_signals)
        plain = msgspec.msgpack.encode(records)
        stored = plain if self.decrypt else self.app._codecs.encode_inline(plain)
        omits_exceptions = bool(records.steps.failures) and not self.reveal_secrets
        file = _File(FORMAT, records.call.name, records.names, omitted, omits_exceptions, stored)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(msgspec.json.format(msgspec.json.encode(file)) + b"\n")


def _read_file(app: AppUnderTest, path: Path) -> tuple[_File, TaskRecords]:
    try:
        fields = msgspec.convert(json.loads(path.read_bytes()), dict[str, Any])
        if (version := msgspec.convert(fields.get("raftq_records", FORMAT), int)) == FORMAT:
            file = msgspec.convert(fields, _File)
            plain = app._codecs.decode_inline(file.records)
            return file, msgspec.msgpack.decode(plain, type=TaskRecords)
        problem = f"it has format {version!r}, and this version reads {FORMAT}; upgrade raftq"
    except UndecodableValue as error:
        problem = f"{error}, or save the file with decrypt=True"
    except (ValueError, msgspec.DecodeError) as error:
        problem = f"it is damaged, or save_records did not write it ({error})"
    raise InvalidRequest(f"cannot replay {path}: {problem}")


def records_of(job: Job[Any]) -> TaskRecords:
    async def fetch(client: AsyncClient) -> TaskRecords:
        return await fetch_records(client, job._codecs, await client.task(job.id))

    return job._access.run(fetch)


def check(app: AppUnderTest, records: TaskRecords, limit: float = TIMEOUT_SECONDS) -> ReplayReport:
    with diverted(app._access), closing(Replayer(app, limit)) as replayer:
        return run_on_new_loop(replayer.check(records))


def replay(
    app: AppUnderTest,
    source: Job[Any] | str | os.PathLike[str],
    serializer: Serializer,
    stand_ins: Mapping[str, object],
    seconds: float,
) -> list[ReplayFinding]:
    if isinstance(source, Job):
        file, records = None, records_of(source)
    else:
        file, records = _read_file(app, expand_home(source))
    omitted = file.omitted if file else []
    if unknown := sorted(stand_ins.keys() - set(omitted)):
        raise InvalidRequest(f"stand_ins has {unknown}, but the omitted values are {omitted}")
    report = check(app, with_stand_ins(records, serializer, stand_ins), seconds)
    for name, answer in report.patches.items():
        if not answer:
            report.add("old_branch", f"would take the old branch of the patch {name!r}")
    for name, stage in report.held_patches.items():
        if report.patches.get(name, True) and not report.has_problem:
            report.add("patch_in_use", f"still needs the patch {name!r} in {stage.keyword}")
    if report.declaration is not None:
        for text in patch_checks.undeclared_names(report.declaration):
            report.add("patch_name", text)
    hint = ""
    if missing := [label for label in omitted if label not in stand_ins]:
        hint += f". The file omits the secrets {missing}; pass stand_ins= if the task needs them"
    if file and file.omits_exceptions:
        hint += ". The file omits the attributes of exceptions; reveal_secrets=True saves them"
    return [dataclasses.replace(x, advice=x.advice + hint) for x in report.findings]


def redacted(
    app: AppUnderTest, records: TaskRecords, public_signals: Collection[str]
) -> tuple[TaskRecords, list[str]]:
    """Return records without secrets, and the labels of the values that have been replaced."""
    invocation = app._read_packed(records.call)
    task, call, steps = invocation.task, records.call, records.steps
    values, secret_labels = _labelled_values(app, invocation, records, public_signals)
    mask = SecretMask.union([invocation.secrets, SecretMask([values[x] for x in secret_labels])])
    names = records.names + [x.signal for x in steps.steps] + [x.name for x in steps.signals]
    names += [name for wait in (steps.wait, *steps.open_waits) if wait for name in wait.signals]
    if mask.value(names) is not names:  # `mask.value` returns a copy only if it hid a secret.
        raise InvalidRequest(f"task {steps.uuid} was not saved: a step or signal name has secrets")
    stand_ins = {
        label: _STAND_INS.get(type(value), HIDDEN)
        for label, value in values.items()
        if label in secret_labels or mask.value(value) is not value  # It is or contains a secret.
    }
    steps = _without_secret_details(app, invocation, steps, stand_ins)
    headers = {name: mask.text(value) for name, value in call.extras.headers.items()}
    call = replace(call, extras=replace(call.extras, headers=headers))
    records = TaskRecords(call, steps, _outcome(records.status), [*map(_outcome, records.related)])
    return with_stand_ins(records, task.serializer, stand_ins), list(stand_ins)


def _without_secret_details(
    app: AppUnderTest, invocation: Invocation, steps: StepList, omitted_labels: Collection[str]
) -> StepList:
    """Remove error messages, unread signals' values and digests that could confirm a secret."""
    # Collect the positions at which the task received hidden data, which later calls may contain.
    omitted_at = [step.position for step in steps.steps if f"step {step.name}" in omitted_labels]
    failures = [(failure.position, notes.decode(failure.note)) for failure in steps.failures]
    omitted_at += [
        position for position, note in failures if note.exception and not note.is_followed_by_retry
    ]
    omits_argument_or_result = any(not label.startswith("step ") for label in omitted_labels)
    if invocation.secrets or omits_argument_or_result:
        omitted_at.append(_BEFORE_ALL_STEPS)
    any_task_has_secrets = any(other._arguments.secret_names for other in app.tasks.values())

    def without_details(record: S) -> S:
        """Remove the digests and exception details that could reveal a secret from a note."""
        note = notes.decode(record.note)
        follows_secret = any(position < record.position for position in omitted_at)
        if follows_secret:  # A digest of the arguments would let a reader test guesses.
            note.arguments_digest = None
            note.function_digest = 0  # This digest includes the arguments of a partial.
        if follows_secret or any_task_has_secrets:  # These digests cover the children's arguments.
            note.children, note.all_children, note.child_calls = None, b"", b""
        if note.exception:
            error = msgspec.msgpack.decode(zlib.decompress(note.exception), type=Error)
            note.exception = zlib.compress(msgspec.msgpack.encode(_only_classes(error)))
        return replace(record, note=record.note and notes.encode(note))

    return replace(
        steps,
        steps=[*map(without_details, steps.steps)],
        failures=[replace(without_details(failure), error="") for failure in steps.failures],
        signals=[replace(signal, value=b"") for signal in steps.signals],
        children=[replace(child, error=_only_type(child.error)) for child in steps.children],
    )


def _labelled_values(
    app: AppUnderTest, invocation: Invocation, records: TaskRecords, public_signals: Collection[str]
) -> tuple[dict[str, object], set[str]]:
    """Return the arguments, step values and results by label, and the labels of the secret ones."""
    task, call, steps = invocation.task, records.call, records.steps
    values: dict[str, object] = {}
    secret_labels: set[str] = set()

    def add(label: str, value: object, is_declared_secret: bool) -> None:
        values[label] = value
        if is_declared_secret and value is not None:
            secret_labels.add(label)

    def untyped(stored: bytes | None) -> object:
        plain = stored and stored.removeprefix(SECRET_VALUE_PREFIX)
        with suppress(Exception):  # Signals and spawns do not use a custom serializer.
            return decode_untyped(task.serializer, plain or None)
        return (plain and json_value(plain)) or plain

    given = CallArguments(call.args, call.kwargs, invocation.skipped)
    secret_places = task._arguments.secret_places(given)
    for place, value in by_place(invocation.args, invocation.kwargs).items():
        add(f"argument {place}", value, place in secret_places or place in call.extras.secret)
    for step in steps.steps:
        is_private_signal = step.kind is StepKind.SIGNAL and step.name not in public_signals
        is_secret = is_private_signal or step.value.startswith(SECRET_VALUE_PREFIX)
        holds_task_ids = step.kind is StepKind.TASKS or notes.decode(step.note).children is not None
        if not holds_task_ids:
            add(f"step {step.name}", untyped(step.value), is_secret)
    # The records do not show which function a result belongs to, so all results are treated alike.
    declared = [other._arguments for other in app.tasks.values()]
    any_result_is_secret = any(arguments._result.is_secret for arguments in declared)
    takes_parent_result = bool(invocation.skipped)
    takes_secret_result = takes_parent_result and task._arguments.parameter_at(0).is_secret
    hides_results = any_result_is_secret or takes_secret_result
    others: list[ChildOutcome | TaskStatus] = [*steps.children, *records.related]
    for other in others:
        add(f"result {other.uuid}", untyped(other.result), hides_results)
    return values, secret_labels


def with_stand_ins(
    records: TaskRecords, serializer: Serializer, values: Mapping[str, object]
) -> TaskRecords:
    """Replace the values that `values` labels, such as "argument 0", "step pay" or "result ID"."""
    call, steps, extras = records.call, records.steps, records.call.extras

    def argument(place: int | str, old: msgspec.Raw) -> msgspec.Raw:
        if (label := f"argument {place}") not in values:
            return old
        encode = msgspec.msgpack.encode if extras.is_json else serializer.encode
        return envelope._stored(encode(values[label]), extras.serializer == envelope.MSGPACK)

    def step(old: RecordedStep) -> RecordedStep:
        if (label := f"step {old.name}") not in values:
            return old
        if old.kind is StepKind.SIGNAL:
            return replace(old, value=encode_signal(serializer, old.signal, values[label]))
        return replace(old, value=serializer.encode(values[label]))

    def result(old: R) -> R:
        label = f"result {old.uuid}"
        return replace(old, result=serializer.encode(values[label])) if label in values else old

    extras = replace(  # `exact` and `marked` hold copies of the original arguments.
        extras,
        exact={at: x for at, x in extras.exact.items() if f"argument {at}" not in values},
        marked={at: x for at, x in extras.marked.items() if f"argument {at}" not in values},
        padding=b"",  # It is derived from a checksum of the arguments.
    )
    args = [argument(place, old) for place, old in enumerate(call.args)]
    kwargs = {place: argument(place, old) for place, old in call.kwargs.items()}
    return TaskRecords(
        replace(call, args=args, kwargs=kwargs, extras=extras),
        replace(steps, steps=[*map(step, steps.steps)], children=[*map(result, steps.children)]),
        records.status,
        [*map(result, records.related)],
    )


def _only_classes(error: Error) -> Error:
    """Return a recorded exception with its classes and structure, but without its data."""

    def hidden(name: str, value: Value) -> Value:
        if isinstance(value, Error):
            return _only_classes(value)
        return value if value is None or name == "__suppress_context__" else Opaque()

    return Error(
        [replace(kind, members=dict.fromkeys(kind.members, Opaque())) for kind in error.mro],
        {name: hidden(name, value) for name, value in error.state.items()},
        dict.fromkeys(error.texts, HIDDEN),
        [*map(_only_classes, error.members)],
        pydantic_errors=Opaque(),
    )


def _only_type(error: str) -> str:
    return error and f"{RemoteError.parse(error).type}: {HIDDEN}"


def _outcome(status: TaskStatus) -> TaskStatus:
    """Drop the parts of a status that may quote arguments, such as its keys."""
    options = status.options and TaskOptions(depends_on=status.options.depends_on)
    errors = [*map(_only_type, status.errors)]
    return replace(
        status, options=options, errors=errors, history=[], progress=None, worker=None, cause=None
    )
