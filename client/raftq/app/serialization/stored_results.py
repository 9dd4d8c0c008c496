"""Results, steps, progress, feed items, signals and messages as bytes, and the reports of losses.

The work has already been done when a task stores a value, so a value that changes on the way is
stored and reported. Only an App with `strict_values` rejects one that loses data.

The values of durable steps, signals and feed items are typed like the results of tasks.
Like signals, feed items are MessagePack whatever the App's serializer is, because the nodes convert
them to JSON for readers without the App.
"""

import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import lru_cache, partial
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any, Final, NamedTuple, Protocol, cast, get_args, get_origin, get_type_hints

import msgspec

from raftq.app.errors import (
    ArgumentChangedWarning,
    InvalidArguments,
    InvalidStep,
    LostDataWarning,
    UnreadableResult,
    UnstorableResult,
)
from raftq.app.serialization.annotations import CLASSES_CACHED_MAX, is_untyped, shown, signature_of
from raftq.app.serialization.records import is_record, stored_fields
from raftq.app.serialization.round_trip import (
    EXACT,
    Damage,
    ValueChange,
    is_kept,
)
from raftq.app.serialization.secrets import SecretMask
from raftq.app.serialization.serializer import MsgpackSerializer, Serializer
from raftq.app.serialization.type_hints import decode_kept, hints_as_tags
from raftq.app.serialization.typed_values import (
    TypedValues,
    has_union_fields,
    value_type,
    with_class_tags,
)
from raftq.app.serialization.value_check import changes_as_own_class, encode_checked
from raftq.client.arguments.user_warnings import warn_caller
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge
from raftq.protocol.steps import SECRET_VALUE_PREFIX
from raftq.protocol.wire.marks import (
    exact_text,
)

_log = logging.getLogger(__name__)
_logged_changes: Final[set[tuple[str, ...]]] = set()
"""The changes that this process has already reported."""
_MSGPACK: Final = MsgpackSerializer()
_HINTED_BYTES_MAX: Final = limits.FEED_ITEM_BYTES_MAX - 256
"""Type hints are omitted above this size, which leaves space for encryption."""
_SUBSTITUTES: Final = (Damage.SUBSTITUTED, Damage.RESET, Damage.MISTYPED)
_PLACES_SHOWN_MAX: Final = 8


class StoringApp(Protocol):
    """The part of an App that decides what a loss leads to."""

    @property
    def strict_values(self) -> bool: ...
    @property
    def _access(self) -> Any: ...


class StoringRun(Protocol):
    """The part of a task's `Context` that receives its losses."""

    @property
    def app(self) -> StoringApp | None: ...
    def _note_lost_data(self, text: str) -> None: ...


class ValueChannel(NamedTuple):
    """One way in which a value reaches other code."""

    subject: str
    """Describes a value, given the name of its task, step, item, signal or topic."""
    event: str = ""
    """The log event for a task's changed value. Without one, the caller receives a warning."""
    error: type[Exception] = InvalidArguments

    def encode(
        self,
        typed: TypedValues,
        value: object,
        bytes_max: int,
        name: str,
        task: str = "",
        run: StoringRun | None = None,
        app: StoringApp | None = None,
    ) -> bytes:
        """Encode and check a value. It has hints and tags only if they fit in `bytes_max`.

        A task passes its `run`, and any other sender its `app`.
        """
        try:
            if type(value) in EXACT or (not typed.has_integers and is_kept(value)):
                return typed.serializer.encode(value)
            stored, changes = self._encoded(typed, value, bytes_max)
        except Exception as error:  # A custom serializer may raise anything.
            problem = f"cannot be {'stored' if self.event else 'sent'}: {error}"
            raise self._rejection(name, f"({type(value).__qualname__}) {problem}") from None
        if changes:
            self._report(
                changes, type(value).__qualname__, name, task, run, run.app if run else app
            )
        return stored

    def _encoded(
        self, typed: TypedValues, value: object, bytes_max: int
    ) -> tuple[bytes, list[ValueChange]]:
        serializer = typed.serializer
        own = changes_as_own_class(serializer, value)
        if not isinstance(serializer, MsgpackSerializer):  # It decides which types it preserves.
            return serializer.encode(value), [x for x in own if x.damage in _SUBSTITUTES]
        if self is MESSAGE:
            return serializer.encode(value), [*own]
        stored, found = encode_checked(typed, value, bytes_max)
        if self in (SIGNAL, ITEM):
            # The reader's annotation may be a union of the value's classes, so name them.
            if not serializer.tag_results:
                tagged, _ = encode_checked(
                    typed, value, bytes_max, with_class_tags(serializer, value)
                )
                stored = tagged if len(tagged) <= bytes_max else stored
            return stored, [*own]
        rest = iter(found)
        if (first := next(rest, None)) is None:
            return stored, []
        if self is RESULT and (is_untyped(typed.annotation) or first.damage is Damage.UNREADABLE):
            rest = own  # The next task of a workflow reads a result by its own annotation.
        return stored, [first, *rest]

    def _report(
        self,
        changes: list[ValueChange],
        kind: str,
        name: str,
        task: str,
        run: StoringRun | None,
        app: StoringApp | None,
    ) -> None:
        # A task's annotation omits a field on purpose, as in `-> PublicUser`.
        harmful = _SUBSTITUTES if self.event else (*_SUBSTITUTES, Damage.OMITTED)
        losses = [change for change in changes if change.damage in harmful]
        problem = f"({kind}) {described([x.without_keys() for x in losses or changes[:1]])}"
        if losses and app is not None and app.strict_values:
            raise self._rejection(name, f"{problem} (the App has strict_values=True)")
        message = f"{self.subject.format(name)} {problem}"
        is_live = app is not None and app._access.is_live
        if not self.event:
            # Names can contain ids, so Python's own filter would let every message through.
            if not is_live or (self.subject, problem) not in _logged_changes:
                warn_caller(message, ArgumentChangedWarning)
                _logged_changes.add((self.subject, problem))
            return
        log_once(self.event, task, message, about=problem if losses else "")
        if losses and run is not None:
            run._note_lost_data(message)
        if losses and app is not None and not is_live:
            warn_caller(message, LostDataWarning)

    def _rejection(self, name: str, problem: str) -> Exception:
        if self is RESULT:
            return UnstorableResult(name, problem)
        return self.error(f"{self.subject.format(name)} {problem}")


RESULT: Final = ValueChannel("the result of task {!r}", "result_changes")
STEP: Final = ValueChannel("the value of step {!r}", "step_value_changes", InvalidStep)
PROGRESS: Final = ValueChannel("the progress", "progress_changes")
ITEM: Final = ValueChannel("the item {!r}", "item_changes")
SIGNAL: Final = ValueChannel("the value of signal {!r}")
MESSAGE: Final = ValueChannel("an argument for {!r}")


def described(changes: list[ValueChange]) -> str:
    """Describe the first change, and name the fields of the others."""
    _, *others = dict.fromkeys(change.without_keys().place for change in changes)
    also = ", ".join(others[:_PLACES_SHOWN_MAX])
    return f"{changes[0]}; this also affects {also}" if also else str(changes[0])


def log_once(event: str, task: str, reason: str, about: str = "") -> None:
    if (event, task, about) not in _logged_changes:
        _logged_changes.add((event, task, about))
        _log.warning(event, extra={"task_name": task, "reason": reason})


def pack_progress(
    serializer: Serializer, value: object, task: str, bytes_max: int, run: StoringRun | None = None
) -> bytes:
    """Encode a progress value, or raise InvalidArguments or PayloadTooLarge."""
    stored = PROGRESS.encode(value_type(serializer, Any), value, bytes_max, "", task, run)
    if len(stored) > bytes_max:
        raise PayloadTooLarge(
            f"the progress takes {len(stored)} bytes; at most {bytes_max} are "
            "allowed: report a summary, and store the details elsewhere"
        )
    return stored


def decode_untyped(serializer: Serializer, stored: bytes | None) -> object:
    """Decode a progress value or a result of unknown type; raise ValueError for foreign data."""
    return None if stored is None else serializer.decoder(Any)(hints_as_tags(serializer, stored))


class ValueType:
    """Encodes and decodes the values of one annotation. None is stored as no bytes."""

    def __init__(self, serializer: Serializer, annotation: Any) -> None:
        self._typed = value_type(serializer, Any if annotation is object else annotation)
        self._is_secret = self._typed.is_secret

    def encode(
        self,
        step: str,
        value: object,
        task: str,
        secrets: SecretMask,
        bytes_max: int = limits.STEP_BYTES_MAX,
        run: StoringRun | None = None,
    ) -> bytes:
        """Encode a step's value, and flag it if it must not be displayed. Raise InvalidStep."""
        if value is None:
            return b""
        stored = STEP.encode(self._typed, value, bytes_max, step, task, run)
        if self._is_secret or (secrets and secrets.value(value) is not value):
            return SECRET_VALUE_PREFIX + stored
        return stored

    def decode(self, stored: bytes, kind: str, name: str) -> Any:
        """Decode the value of a "step", "signal" or "item", or raise UnreadableResult."""
        if not stored:
            if kind == "step":
                return None
            stored = msgspec.msgpack.encode(None)  # A sender may have left out a required value.
        plain = stored.removeprefix(SECRET_VALUE_PREFIX)
        try:
            if kind != "step" and exact_text(plain) is not None:
                return self._typed.decode_json(plain)
            return decode_kept(self._typed, plain)
        except Exception as error:
            if kind != "step":  # The CLI and HTTP send JSON, in which bytes and keys are strings.
                with suppress(Exception):
                    return self._typed.decode_json(plain)
            expected = shown(self._typed.annotation)
            reason = "" if self._is_secret or plain != stored else f": {error}"
            raise UnreadableResult(
                f"the value of {kind} {name!r} is not {expected}{reason}", plain
            ) from None


def step_type(serializer: Serializer, step: str, function: Callable[..., object]) -> ValueType:
    """Return the type of a step's value by its function's annotation, or raise InvalidStep."""
    try:
        return ValueType(serializer, _return_annotation(function))
    except Exception as error:
        raise InvalidStep(
            f"the return annotation of step {step!r} cannot be used: {error}; annotate a type that "
            "can be a task's result, and import it at run time"
        ) from None


def signal_type(serializer: Serializer, annotation: Any) -> ValueType:
    """Return the type of a signal's value, or raise InvalidStep."""
    try:
        return ValueType(_for_signals(serializer), annotation)
    except Exception as error:
        raise InvalidStep(f"a signal cannot be read as {shown(annotation)}: {error}") from None


def described_type(annotation: Any) -> str:
    """Describe a signal's type to the person who sends it, as in "Decision(by: str, ok: bool)"."""
    if annotation is Any or annotation is object:
        return ""
    text = shown(annotation)
    if is_record(annotation):
        with suppress(Exception):  # Receiving the signal reports an invalid type.
            fields = [f"{x.key}: {shown(x.annotation)}" for x in stored_fields(annotation)]
            text = f"{annotation.__name__}({', '.join(fields)})"
    return text[: limits.SIGNAL_TYPE_CHARACTERS_MAX]


def encode_signal(
    serializer: Serializer,
    name: str,
    value: object,
    bytes_max: int = limits.SIGNAL_BYTES_MAX,
    app: StoringApp | None = None,
) -> bytes:
    """Encode a signal's value, or raise InvalidArguments or PayloadTooLarge."""
    if value is None:
        return b""
    untyped = value_type(_for_signals(serializer), Any)
    stored = SIGNAL.encode(untyped, value, bytes_max, name, app=app)
    if len(stored) > bytes_max:
        raise PayloadTooLarge(
            f"the value of signal {name!r} takes {len(stored)} bytes, and the limit is "
            f"{bytes_max}: store it elsewhere and send a reference"
        )
    return stored


def encode_message(
    serializer: Serializer, topic: str, value: object, app: StoringApp
) -> tuple[bytes, bytes | None]:
    """Encode a published argument without class tags, and also with them if it has unions.

    A listener may be in an App without this one's hooks, so only a value that needs them uses them.
    """
    used, stored = _MSGPACK, None
    if type(serializer) is MsgpackSerializer and serializer._encode_hook is not None:
        with suppress(Exception):  # The first encoding is kept, because it consumes any iterator.
            stored = used.encode(value)
        if stored is None or (_loses_data(used, value) and not _loses_data(serializer, value)):
            used, stored = serializer, None
    checked = MESSAGE.encode(value_type(used, Any), value, 0, topic, app=app)
    stored = stored or checked
    return stored, used.encode(with_class_tags(used, value)) if has_union_fields(value) else None


def _loses_data(serializer: Serializer, value: object) -> bool:
    return any(x.damage is not Damage.CHANGED for x in changes_as_own_class(serializer, value))


def _for_signals(serializer: Serializer) -> MsgpackSerializer:
    """Signals are always MessagePack, because programs without the App send them too."""
    return serializer if isinstance(serializer, MsgpackSerializer) else _MSGPACK


def _return_annotation(function: Any) -> Any:
    """Evaluate only the return annotation, because the arguments of a step are never stored."""
    while isinstance(function, partial) or hasattr(function, "__wrapped__"):
        is_partial = isinstance(function, partial)
        wrapper = cast(Any, function)
        function = wrapper.func if is_partial else inspect.unwrap(wrapper)
    if isinstance(function, type):
        return function
    if type(function) is not FunctionType and not inspect.isroutine(function):
        function = function.__call__
    function = function.__func__ if type(function) is MethodType else function
    # A cached local function would keep its variables alive, and is rarely used again.
    is_global = type(function) is FunctionType and "<locals>" not in function.__qualname__
    return _cached_annotation(function) if is_global else _evaluated_annotation(function)


def _evaluated_annotation(function: Any) -> Any:
    """Return a function's awaited return type, without evaluating its parameters' annotations."""
    try:
        annotation = getattr(function, "__annotations__", {}).get("return", Any)
    except NameError:  # This evaluates the parameters' annotations too.
        annotation = signature_of(function).return_annotation
    if annotation is inspect.Signature.empty:
        return Any
    if not isinstance(annotation, type) and annotation is not Any:
        # Resolve strings, as in `list["Order"]`, on a stand-in that has no other annotations.
        holder = SimpleNamespace(__annotations__={"return": annotation})
        names = getattr(function, "__globals__", {})
        annotation = get_type_hints(holder, names, include_extras=True)["return"]
    if get_origin(annotation) in (Awaitable, Coroutine):
        return get_args(annotation)[-1]
    return annotation


_cached_annotation: Final = lru_cache(CLASSES_CACHED_MAX)(_evaluated_annotation)


def encode_item(
    serializer: Serializer, name: str, value: object, task: str, run: StoringRun | None
) -> bytes:
    """Encode an item's value, or raise InvalidArguments."""
    with suppress(ValueError, RecursionError):  # The channel reports the error.
        if is_kept(value):
            return _MSGPACK.encode(value)
    untyped = value_type(_for_signals(serializer), Any)
    return ITEM.encode(untyped, value, _HINTED_BYTES_MAX, name, task, run)


def item_decoder(serializer: Serializer, annotation: Any) -> Callable[[str, bytes], Any]:
    """Return a function that decodes the value of a named item, or raises UnreadableResult.

    Raises:
        InvalidRequest: The type is not supported.
    """
    try:
        kind = signal_type(serializer, annotation)
    except InvalidRequest:
        raise InvalidRequest(
            f"a feed item cannot be read as {shown(annotation)}: use a type that can be a task's "
            "result"
        ) from None
    return lambda name, stored: kind.decode(stored, "item", name)
