"""Serializers, which encode values and decode them according to their annotations.

The default is MessagePack by msgspec. Pickle is not offered, because anyone who can enqueue could
then run arbitrary code in the workers.
"""

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, lru_cache
from typing import Any, Final, Protocol

import msgspec
from msgspec.inspect import CustomType, type_info

from raftq.app.serialization.annotations import CLASSES_CACHED_MAX, is_pydantic_model
from raftq.app.serialization.exact_numbers import (
    dump_numeric,
    fit_numbers,
    is_scalar_type,
    load_scalar,
)
from raftq.app.serialization.pydantic_models import ModelForm, dump_pydantic, load_pydantic
from raftq.app.serialization.record_reader import Format, RecordReader, has_pydantic_dataclasses
from raftq.app.serialization.records import is_record
from raftq.app.serialization.slots import Slot, class_of
from raftq.app.serialization.standard_types import (
    dump_standard,
    is_standard,
    load_standard,
    with_readable_unions,
)
from raftq.app.serialization.type_tags import read_typed
from raftq.protocol.wire.marks import (
    decode_marked,
    may_have_marks,
    may_have_member_tags,
    unmarked,
    untag,
    without_tags,
)

_OWN_FORM: Final = ModelForm()


class Serializer(Protocol):
    """The format of an App's arguments and results. Pass your own as `App(serializer=…)`.

    Producers and workers must use the same format. Its `name` is stored with each task, and a
    worker rejects a task in a different format.
    """

    @property
    def name(self) -> str:
        """The name of the format."""
        ...

    def encode(self, value: object) -> bytes:
        """Encode a value, or raise TypeError or ValueError."""
        ...

    def decoder(self, annotation: object) -> Callable[[bytes], object]:
        """Return a decoder for a type, or raise TypeError if the type is unsupported.

        The decoder raises ValueError for data that does not match the type.
        """
        ...


class MsgpackSerializer:
    """The default serializer: MessagePack, decoded according to type annotations.

    It supports None, bool, int, float, str, bytes, list, tuple, set, dict, datetime, date, time,
    timedelta, UUID, Decimal, enums, dataclasses, attrs classes, TypedDicts, NamedTuples, msgspec
    structs and pydantic models. With an annotation it also supports unions of these classes,
    `pathlib` paths, `ipaddress` types, Fraction, complex, ZoneInfo, deque, Counter, OrderedDict,
    defaultdict and ChainMap. A numpy scalar is stored as the equal built-in value, and an array as
    a list. A subclass of date or datetime is stored as the equal date or datetime.

    `enqueue` rejects an argument that would lose data: a pydantic `SecretStr`, an excluded field
    that is not at its default, a field that only a subclass has, or a value that a pydantic field
    validator would change again. It only warns if the class has a `__post_init__`,
    `__attrs_post_init__`, `model_post_init` or model validator that may have changed the value. A
    result that would change is stored, and the worker logs `result_changes`. See `strict_values`
    of `App`.

    Args:
        encode_hook: Converts a value of a custom type to a supported one. It raises
            NotImplementedError for types that it does not handle.
        decode_hook: Receives a custom type and the stored value, and returns an instance. It raises
            NotImplementedError for types that it does not handle.
        tag_results: Store results and progress whose type no annotation specifies as MessagePack
            extensions, so that sets and objects keep their classes. Programs of version 32d3526
            and programs in other languages cannot read them. Defaults to False.
    """

    def __init__(
        self,
        encode_hook: Callable[[object], object] | None = None,
        decode_hook: Callable[[type[Any], object], object] | None = None,
        *,
        tag_results: bool = False,
    ) -> None:
        self.tag_results: Final = tag_results
        self._encode_hook = encode_hook
        self._decode_hook = decode_hook
        self._encoder = msgspec.msgpack.Encoder(enc_hook=self._encode_other)
        self._decode_any = self._new_decoder(Any)

    @property
    def name(self) -> str:
        return "msgpack"

    def encode(self, value: object) -> bytes:
        try:
            return self._encoder.encode(value)
        except OverflowError as error:
            raise ValueError(f"{error}; send it as a str") from None
        except RecursionError:
            raise ValueError("it contains itself, or is nested too deeply") from None

    def decoder(self, annotation: object) -> Callable[[bytes], object]:
        if annotation is Any:
            return self._decode_any
        slot = Slot(annotation)
        stored_as = Format(self._part_decoder, self.encode, untag)
        if _needs_record_reader(slot, annotation):
            return RecordReader(annotation, stored_as)
        decode = self._new_decoder(annotation)
        if not slot.has_records:
            return decode
        is_marked = may_have_marks if slot.reads_marks else may_have_member_tags
        marked = cache(lambda: RecordReader(annotation, stored_as))
        return lambda stored: (marked() if is_marked(stored) else decode)(stored)

    def _part_decoder(self, annotation: Any) -> Callable[[bytes], object]:
        """Return a decoder for `RecordReader`. It retries an invalid value without class tags."""
        if isinstance(annotation, type) and is_pydantic_model(annotation):
            return lambda stored: self._load_model(annotation, decode_marked(stored))
        decode = self._new_decoder(annotation)

        def read(stored: bytes) -> object:
            try:
                return decode(stored)
            except msgspec.ValidationError:
                untagged = without_tags(stored)
                if untagged == stored:
                    raise
                return decode(untagged)

        return read

    def _new_decoder(self, annotation: object) -> Callable[[bytes], object]:
        kind = with_readable_unions(annotation)
        return msgspec.msgpack.Decoder(
            kind, dec_hook=self._decode_other, ext_hook=read_typed
        ).decode

    def _encode_other(self, value: object, form: ModelForm = _OWN_FORM) -> object:
        if self._encode_hook is not None:
            try:
                return self._encode_hook(value)
            except NotImplementedError:
                pass
        if is_pydantic_model(type(value)):
            return dump_pydantic(value, form)
        if (plain := dump_standard(value)) is not None:
            return plain
        if (plain := dump_numeric(value)) is not None:
            return plain
        raise TypeError(
            f"{type(value).__qualname__} is not a type that can be stored: {_advice(value)}"
        )

    def _load_model(self, kind: type[Any], node: object) -> object:
        if self._decode_hook is not None:
            with suppress(NotImplementedError):
                return self._decode_hook(kind, unmarked(node))
        return load_pydantic(kind, node)

    def _decode_other(self, kind: type[Any], stored: object) -> object:
        if self._decode_hook is not None:
            try:
                return self._decode_hook(kind, stored)
            except NotImplementedError:
                pass
        if kind is object:
            return stored
        if is_standard(kind):
            return load_standard(kind, stored, self._convert)
        if is_pydantic_model(class_of(kind)):
            return load_pydantic(kind, stored)
        if is_scalar_type(kind):
            return load_scalar(kind, stored)
        raise TypeError(f"{kind.__qualname__} is not a type that can be read")

    def _convert(self, annotation: object, plain: object) -> object:
        return self.decoder(annotation)(self.encode(plain))


def _advice(value: object) -> str:
    """Suggest what to send instead of an unsupported value."""
    for kind in (str, int, float, bytes):
        if isinstance(value, kind):
            # `str` returns a SafeString of Django as it is.
            is_kept = kind is str and type(str(value)) is not str
            plain = "str.__str__" if is_kept else kind.__name__
            return f"it is a subclass of {kind.__name__}, so send {plain}(value)"
    # `tolist` makes an integer of a time in nanoseconds, and a data frame iterates over its labels.
    if getattr(getattr(value, "dtype", None), "kind", "") in ("M", "m"):
        return "convert it to Python's datetime or timedelta"
    for method in ("to_pydatetime", "to_pytimedelta"):
        if hasattr(value, method):
            return f"send value.{method}()"
    if hasattr(value, "columns") and hasattr(value, "to_dict"):
        return "send value.to_dict()"
    if hasattr(value, "tolist"):
        return "send value.tolist()"  # For example, a series of pandas.
    if isinstance(value, os.PathLike):
        return "send str(value)"
    if isinstance(value, Iterable):
        return "send list(value)"
    return "send its fields as plain values"


def is_native(annotation: Any) -> bool:
    """Return whether msgspec can read an annotation as a whole."""
    try:
        msgspec.msgpack.Decoder(with_readable_unions(annotation))
    except TypeError:
        return False
    return True


@lru_cache(CLASSES_CACHED_MAX)
def _needs_decode_hook(kind: type[Any]) -> bool:
    if kind is object or is_standard(kind) or is_record(kind) or is_scalar_type(kind):
        return False
    return is_native(kind) and isinstance(type_info(kind), CustomType)


def is_unreadable(serializer: Serializer, annotation: Any) -> bool:
    """Return whether an annotation is known to accept no value, such as a database session."""
    is_default = type(serializer) is MsgpackSerializer and serializer._decode_hook is None
    return is_default and isinstance(annotation, type) and _needs_decode_hook(annotation)


def _needs_record_reader(slot: Slot, annotation: Any) -> bool:
    return slot.has_records and (has_pydantic_dataclasses(slot) or not is_native(annotation))


def json_decoder(serializer: Serializer, annotation: Any) -> Callable[[object], object]:
    """Return a function that converts a JSON value to its annotated type, or raises ValueError.

    For example, a string becomes a date or bytes, and 3.0 becomes an int.
    """
    slot = Slot(annotation)

    def decode_other(kind: Any, part: object) -> object:
        """Convert to a type that msgspec does not know, by a round trip through the serializer."""
        if kind is object:
            return part
        try:
            return serializer.decoder(kind)(serializer.encode(part))
        except ValueError, msgspec.DecodeError:  # Not a ValueError in older msgspec.
            if not is_standard(kind):
                raise
            # The items of a collection may be in their JSON form too, for example integer keys.
            return load_standard(kind, part, convert)

    def convert(kind: Any, part: object) -> object:
        return json_decoder(serializer, kind)(part)

    def part_decoder(kind: Any) -> Callable[[bytes], object]:
        return msgspec.json.Decoder(with_readable_unions(kind), dec_hook=decode_other).decode

    def untag_json(text: bytes) -> tuple[None, bytes]:
        return None, text  # JSON has no class tags.

    decode: Callable[[bytes], object]
    if _needs_record_reader(slot, annotation):
        stored_as = Format(part_decoder, msgspec.json.encode, untag_json)
        decode = RecordReader(annotation, stored_as)
    else:
        decode = part_decoder(annotation)
    return lambda value: decode(msgspec.json.encode(fit_numbers(slot, value)))
