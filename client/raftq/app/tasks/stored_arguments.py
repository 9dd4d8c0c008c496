"""Reports the fields of a call's arguments that this code does not know, and keeps them in `again`.

A worker cannot distinguish a field that newer code has added from one that was removed on purpose.
So nothing here delays or fails a task: whatever cannot be inspected or kept is left as it is.
"""

import time
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple, TypeAlias

from msgspec import Raw, msgpack, structs

from raftq.app.codecs.pipeline import ENVELOPE_BYTES
from raftq.app.serialization import envelope
from raftq.app.serialization.envelope import Envelope
from raftq.app.serialization.unknown_fields import scalars_of, unknown_places, with_unknown_fields
from raftq.app.serialization.value_channels import log_once
from raftq.app.tasks.arguments import CallArguments, Parameter
from raftq.app.tasks.task import Invocation
from raftq.protocol import limits
from raftq.protocol.wire.envelope import KEPT_JSON

_Place: TypeAlias = int | str
_PARTS_MAX: Final = 1_000
"""How much of an argument a worker inspects for its warning, so as not to block its event loop."""
_WARNINGS_MAX: Final = 16
"""For each task name in one process. A sender of JSON can invent any number of fields."""
_NAME_CHARACTERS_MAX: Final = 200
_TIME_SHARE: Final = 0.005
_BURST_SECONDS: Final = 0.02
"""After this much work, inspecting a task's calls may take only `_TIME_SHARE` of the time."""
_ADVICE: Final = (
    "this code ignores it, and run.again keeps it only in an argument that is passed on unchanged; "
    "if a newer release has added the field, deploy that release to this worker"
)


class _Argument(NamedTuple):
    """An argument whose annotation has a class with fields."""

    place: _Place
    parameter: Parameter
    stored: bytes
    is_secret: bool
    is_json: bool

    def encode(self, value: object) -> bytes:
        typed = self.parameter.typed
        return typed.serializer.encode(typed.adjusted(value))


def _arguments(invocation: Invocation) -> Iterator[_Argument]:
    arguments = invocation.task._arguments
    if invocation.packed is None or not arguments.has_records:
        return
    call, extras = envelope.with_details(invocation.packed), invocation.packed.extras
    stored = CallArguments(call.args, call.kwargs, invocation.skipped)
    offset = arguments.stored_offset(stored, extras.names)
    for place, raw in _by_place(call).items():
        if isinstance(place, int):
            parameter = arguments.parameter_at(offset + place)
        else:
            parameter = arguments.parameter_named(place)
        if isinstance(raw, Raw) and parameter.typed.slot.has_records:
            is_secret = parameter.is_secret or place in extras.secret
            is_json = extras.is_json or place in extras.json_places
            yield _Argument(place, parameter, bytes(raw), is_secret, is_json)


def _by_place(call: Envelope | Invocation | CallArguments) -> dict[_Place, object]:
    return dict([*enumerate(call.args), *call.kwargs.items()])


# ---------------------------------------------------------------- reporting


def unknown_fields(invocation: Invocation) -> list[str]:
    """Return names such as "plan.discount". They contain no values, and no keys of a secret."""
    names: list[str] = []
    with suppress(Exception):  # For example, a value is nested too deeply.
        for _, parameter, stored, is_secret, _ in _arguments(invocation):
            places = unknown_places(parameter.typed.slot, stored, _PARTS_MAX)
            names += [parameter.name + ("[…]" if is_secret else place) for place in places]
    shown = list(dict.fromkeys(names))[:_WARNINGS_MAX]
    return [invocation.secrets.text(name)[:_NAME_CHARACTERS_MAX] for name in shown]


def warn_of_unknown_fields(invocation: Invocation) -> None:
    """Log each unknown field of a task once. A busy worker inspects only a sample of the calls."""
    arguments = invocation.task._arguments
    if not arguments.has_records or (began_at := time.monotonic()) < arguments.next_inspection_at:
        return
    for name in unknown_fields(invocation):
        if len(arguments.unknown_fields) < _WARNINGS_MAX:
            arguments.unknown_fields.add(name)
            reason = f"the call has the unknown field {name}: {_ADVICE}"
            log_once("unknown_field", invocation.task.name, reason, about=name)
    # This is a token bucket. The cost is capped, because the process may have been paused.
    cost_seconds = min(time.monotonic() - began_at, _BURST_SECONDS / 2)
    paid_until = max(arguments.next_inspection_at, began_at - _BURST_SECONDS / _TIME_SHARE)
    arguments.next_inspection_at = paid_until + cost_seconds / _TIME_SHARE


# ---------------------------------------------------------------- the next round


def keep_unknown_fields(invocation: Invocation, given: CallArguments, payload: bytes) -> bytes:
    """Add to the `payload` of `again` the unknown fields of each argument that is unchanged.

    That is an object which the function received and has not modified. An equal one is not enough,
    because it may be a new value that differed only in the unknown fields.
    """
    received = _by_place(invocation)
    for argument in _arguments(invocation):
        for place, value in _by_place(given).items():
            if value is received[argument.place]:
                try:
                    payload = _with_fields_of(invocation, argument, payload, place)
                except Exception as error:  # Its message may quote a value.
                    name, kind = argument.parameter.name, type(error).__name__
                    reason = f"run.again cannot keep the unknown fields of {name!r} ({kind})"
                    log_once("unknown_field_dropped", invocation.task.name, reason, about=name)
    return payload


def _with_fields_of(invocation: Invocation, old: _Argument, payload: bytes, place: _Place) -> bytes:
    """Return a payload whose argument at `place` has the unknown fields of `old`, or raise."""
    task, call, slot = invocation.task, envelope.unpack(payload), old.parameter.typed.slot
    encoded = bytes(call.args[place] if isinstance(place, int) else call.kwargs[place])
    if encoded == old.stored or not unknown_places(slot, old.stored):
        return payload
    if _is_modified(invocation, old):
        return payload
    extended = _with_argument(call, place, with_unknown_fields(slot, old.stored, encoded), old)
    # A validator may read a field that its class does not declare, for example to migrate it.
    plain, kept = (old.encode(_by_place(task._read(x))[place]) for x in (call, extended))
    if plain != kept:
        raise ValueError("the fields would change the value that this code reads")
    codecs = task._declarer._codecs
    bytes_max = codecs._bytes_max(limits.ROUND_PAYLOAD_BYTES_MAX - ENVELOPE_BYTES)
    return envelope.packed(extended, bytes_max)


def _is_modified(invocation: Invocation, argument: _Argument) -> bool:
    """Compare an argument with a newly decoded copy, which saves copying it before every run."""
    assert invocation.packed is not None
    calls = invocation, invocation.task._read(invocation.packed)
    encoded = [argument.encode(_by_place(call)[argument.place]) for call in calls]
    if encoded[0] == encoded[1]:
        return False
    # A field that is not stored may have another value from its default factory in each copy.
    now, before = map(scalars_of, encoded)
    stored = scalars_of(argument.stored)
    return now.keys() != before.keys() or any(now.get(at) != before.get(at) for at in stored)


def _with_argument(call: Envelope, place: _Place, encoded: bytes, old: _Argument) -> Envelope:
    args = [Raw(encoded) if at == place else raw for at, raw in enumerate(call.args)]
    kwargs = {key: Raw(encoded) if key == place else raw for key, raw in call.kwargs.items()}
    extras = call.extras
    if old.is_secret and place not in extras.secret:
        extras = structs.replace(extras, secret=[*extras.secret, place])
    if old.is_json:
        # In `edited`, it would make a worker that rejects the call fail it, instead of leaving it.
        places = msgpack.encode([*extras.json_places, place])
        extras = structs.replace(extras, marked={**extras.marked, KEPT_JSON: places})
    return structs.replace(call, args=args, kwargs=kwargs, extras=extras)
