"""Serializers, which encode values and decode them according to their annotations.

The default is MessagePack by msgspec. Pickle is not offered, because anyone who can enqueue could
then run arbitrary code in the workers.
"""

import os
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final, Protocol

import msgspec

from raftq.app.serialization.annotations import (
    dump_pydantic,
    is_pydantic_model,
    load_pydantic,
)
from raftq.app.serialization.arrays import dump_numeric
from raftq.app.serialization.standard_types import (
    dump_standard,
    is_standard,
    load_standard,
    with_readable_unions,
)
from raftq.app.serialization.type_tags import read_typed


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
    timedelta, UUID, Decimal, enums, dataclasses, TypedDicts, NamedTuples, msgspec structs and
    pydantic models. With an annotation it also supports `pathlib` paths, `ipaddress` types,
    Fraction, complex, ZoneInfo, deque, Counter, OrderedDict, defaultdict and ChainMap.

    `enqueue` rejects an argument that would lose data: a pydantic `SecretStr`, an excluded field
    that is not at its default, a field that only a subclass has, or a value that a validator would
    change again. Convert Django's `SafeString` with `str(value)`, and numpy values with
    `value.tolist()`. A result that would change is stored, and the worker logs `result_changes`.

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
        return self._decode_any if annotation is Any else self._new_decoder(annotation)

    def _new_decoder(self, annotation: object) -> Callable[[bytes], object]:
        kind = with_readable_unions(annotation)
        return msgspec.msgpack.Decoder(
            kind, dec_hook=self._decode_other, ext_hook=read_typed
        ).decode

    def _encode_other(self, value: object) -> object:
        if self._encode_hook is not None:
            try:
                return self._encode_hook(value)
            except NotImplementedError:
                pass
        if is_pydantic_model(type(value)):
            return dump_pydantic(value)
        if (plain := dump_standard(value)) is not None:
            return plain
        if (plain := dump_numeric(value)) is not None:
            return plain
        raise TypeError(
            f"{type(value).__qualname__} is not a type that can be stored: {_advice(value)}"
        )

    def _decode_other(self, kind: type[Any], stored: object) -> object:
        if self._decode_hook is not None:
            try:
                return self._decode_hook(kind, stored)
            except NotImplementedError:
                pass
        if is_standard(kind):
            return load_standard(kind, stored, self._convert)
        if is_pydantic_model(kind):
            return load_pydantic(kind, stored)
        raise TypeError(f"{kind.__qualname__} is not a type that can be read")

    def _convert(self, annotation: object, plain: object) -> object:
        return self.decoder(annotation)(self.encode(plain))


def _advice(value: object) -> str:
    """Suggest what to send instead of an unsupported value."""
    for kind in (str, int, float, bytes):
        if isinstance(value, kind):  # For example, Django's SafeString or numpy's float64.
            return f"it is a subclass of {kind.__name__}, so send {kind.__name__}(value)"
    if hasattr(value, "tolist"):
        return "send value.tolist()"  # numpy and pandas offer this, even for scalars.
    if isinstance(value, os.PathLike):
        return "send str(value)"
    if isinstance(value, Iterable):
        return "send list(value)"
    return "send its fields as plain values"


def from_json(serializer: Serializer, annotation: Any, value: object) -> object:
    """Convert a JSON value to its annotated type, such as a date or bytes, or raise ValueError."""

    def decode_other(kind: Any, part: object) -> object:
        try:
            return serializer.decoder(kind)(serializer.encode(part))
        except (ValueError, msgspec.DecodeError):  # Not a ValueError in older msgspec.
            if not is_standard(kind):
                raise
            # The items of a collection may be in their JSON form too, for example integer keys.
            return load_standard(kind, part, partial(from_json, serializer))

    return msgspec.json.decode(
        msgspec.json.encode(value), type=with_readable_unions(annotation), dec_hook=decode_other
    )
