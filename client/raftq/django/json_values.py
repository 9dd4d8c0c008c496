"""The arguments and results of Django's tasks, which can be any JSON value."""

import json
from collections.abc import Callable
from typing import Any, Final, cast

import msgspec
from msgspec.msgpack import Ext

from raftq.app.serialization.serializer import MsgpackSerializer
from raftq.app.serialization.type_tags import read_typed
from raftq.django.interface import normalize_json

_JSON_EXTENSION: Final = 32
"""The code of the MessagePack extension whose data is a value as JSON text."""
_INTEGERS: Final = range(-(2**63), 2**64)


def plain_json(value: object) -> Any:
    """Validate a value as Django does, and convert subclasses such as SafeString to their bases."""
    return _map_scalars(_plain, normalize_json(value))


class JsonValueSerializer(MsgpackSerializer):
    """MessagePack, extended by integers beyond 64 bits and strings with lone surrogates.

    All other values have their usual encoding, so that older workers can read them.
    """

    def __init__(self) -> None:
        super().__init__(encode_hook=_encode_json_text)

    def encode(self, value: object) -> bytes:
        try:
            return super().encode(value)
        except ValueError:
            if isinstance(value, msgspec.Struct):
                value = msgspec.structs.asdict(value)
            return super().encode(_map_scalars(_storable, value))

    def _new_decoder(self, annotation: object) -> Callable[[bytes], object]:
        return msgspec.msgpack.Decoder(
            cast(Any, annotation), dec_hook=self._decode_other, ext_hook=_read_extension
        ).decode


def _map_scalars(convert: Callable[[object], object], value: object) -> object:
    if isinstance(value, dict):
        entries = cast("dict[object, object]", value)
        return {convert(key): _map_scalars(convert, each) for key, each in entries.items()}
    if isinstance(value, list):
        return [_map_scalars(convert, each) for each in cast("list[object]", value)]
    return convert(value)


def _plain(value: object) -> object:
    # The methods of the base classes are used because `str(value)` returns a SafeString unchanged.
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, int) and not isinstance(value, bool):
        return int.__int__(value)
    return float.__float__(value) if isinstance(value, float) else value


class _JsonText:
    """A value to store as JSON text. Unlike `Ext`, it can be the key of a dict."""

    def __init__(self, value: object) -> None:
        self.data = json.dumps(value).encode()


def _storable(value: object) -> object:
    if isinstance(value, str):
        try:
            value.encode()
        except UnicodeEncodeError:
            return _JsonText(value)
    elif isinstance(value, int) and int(value) not in _INTEGERS:
        return _JsonText(value)
    return value


def _encode_json_text(value: object) -> Ext:
    if not isinstance(value, _JsonText):
        raise NotImplementedError
    return Ext(_JSON_EXTENSION, value.data)


def _read_extension(code: int, data: memoryview) -> object:
    return json.loads(bytes(data)) if code == _JSON_EXTENSION else read_typed(code, data)
