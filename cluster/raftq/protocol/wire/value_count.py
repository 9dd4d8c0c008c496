"""Counts the values in MessagePack data without decoding them, to bound the cost of decoding."""

from typing import Final

_FIXED_BYTES: Final = {
    **{0xCA: 4, 0xCB: 8},  # Floats.
    **{0xCC: 1, 0xCD: 2, 0xCE: 4, 0xCF: 8, 0xD0: 1, 0xD1: 2, 0xD2: 4, 0xD3: 8},  # Integers.
    **{0xD4: 2, 0xD5: 3, 0xD6: 5, 0xD7: 9, 0xD8: 17},  # Short extensions.
    **{0xDC: 2, 0xDD: 4, 0xDE: 2, 0xDF: 4},  # The lengths of arrays and maps.
    **{0xA0 + length: length for length in range(32)},  # Short strings.
}
"""The number of bytes between a type byte and the next one, where it is fixed and not 0."""
_LENGTH_BYTES: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4, 0xD9: 1, 0xDA: 2, 0xDB: 4}
"""The size of the length field of binary data and strings."""
_EXTENSION_LENGTH_BYTES: Final = {0xC7: 1, 0xC8: 2, 0xC9: 4}


def has_more_values(data: bytes, values_max: int) -> bool:
    """Return whether data has more than `values_max` values, including keys and containers.

    An extension may contain MessagePack itself, so each of its bytes counts as a value.
    """
    if len(data) <= values_max:
        return False
    position = values = 0
    while position < len(data) and values <= values_max:
        kind = data[position]
        position += 1 + _FIXED_BYTES.get(kind, 0)
        values += 1
        if size := _LENGTH_BYTES.get(kind) or _EXTENSION_LENGTH_BYTES.get(kind):
            length = int.from_bytes(data[position : position + size])
            position += size + length
            if kind in _EXTENSION_LENGTH_BYTES:
                position += 1
                values += length
    return values > values_max
