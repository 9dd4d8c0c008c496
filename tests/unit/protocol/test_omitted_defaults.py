"""Options are hashed as they are encoded, so every version of Python must encode them alike."""

import pytest
from msgspec import Struct, msgpack, structs

from raftq.protocol import options

LARGE_DEFAULTS = {
    f"{kind.__name__}.{field.name}": field.default
    for kind in vars(options).values()
    if isinstance(kind, type) and issubclass(kind, Struct) and kind.__struct_config__.omit_defaults
    for field in structs.fields(kind)
    if isinstance(field.default, int) and field.default > 256
}


@pytest.mark.parametrize("name", LARGE_DEFAULTS)
def test_a_decoded_number_is_never_the_default_object(name):
    assert msgpack.decode(msgpack.encode(LARGE_DEFAULTS[name])) is not LARGE_DEFAULTS[name]


@pytest.mark.parametrize("fields", [{"count": 3}, {"count": 3, "per_ms": 1_000}])
def test_a_rate_is_encoded_as_it_was_received(fields):
    rate = msgpack.decode(msgpack.encode(fields), type=options.Rate)
    assert msgpack.encode(rate) == msgpack.encode(fields)
    assert repr(rate) == "Rate(count=3, per_ms=1000, burst=1)"


def test_an_unshared_default_is_omitted_and_an_equal_number_is_kept():
    class Period(Struct, omit_defaults=True):
        per_ms: int = options._Unshared.SECOND_MS

    for fields in ({}, {"per_ms": 1_000}):
        encoded = msgpack.encode(fields)
        assert msgpack.encode(msgpack.decode(encoded, type=Period)) == encoded
