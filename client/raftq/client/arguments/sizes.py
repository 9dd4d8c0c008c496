"""Parsing and formatting of sizes, such as `1048576`, `"64MiB"` and `"1.5 GB"`."""

import re
from typing import Final, TypeAlias

from raftq.protocol.errors import InvalidRequest

Size: TypeAlias = int | str
"""A number of bytes, or a string with a unit. A KiB is 1,024 bytes, and a kB is 1,000."""

_PREFIXES: Final = "KMGT"
_SIZE: Final = re.compile(
    r"(?P<whole>\d{1,20})(?:\s*(?:b|bytes?)?"
    r"|(?:\.(?P<part>\d{1,20}))?\s*(?P<prefix>[kmgt])(?P<unit>ib?|b)?)",
    re.IGNORECASE | re.ASCII,
)


def size_bytes(size: Size) -> int:
    """Return a size in bytes; raise InvalidRequest if it is malformed or its unit is ambiguous."""
    match = _SIZE.fullmatch(str(size).strip())
    if match is None:
        raise InvalidRequest(
            f"invalid size {size!r}: expected bytes or a number with a unit, such as '64MiB'"
        )
    if match["prefix"] is None:
        return int(match["whole"])
    if match["unit"] is None:
        stem = match[0].upper()
        raise InvalidRequest(f"invalid size {size!r}: expected '{stem}iB' or '{stem}B'")
    base = 1_000 if match["unit"].upper() == "B" else 1_024
    unit = base ** (_PREFIXES.index(match["prefix"].upper()) + 1)
    part = match["part"] or ""
    return int(int(match["whole"] + part) * unit // 10 ** len(part))


def size_in_words(size: int) -> str:
    """Format a size in the largest unit that divides it exactly."""
    for power in range(len(_PREFIXES), 0, -1):
        for base, unit in ((1_024, "iB"), (1_000, "B")):
            count, rest = divmod(size, base**power)
            if count and not rest:
                return f"{count}{_PREFIXES[power - 1]}{unit}"
    return f"{size}B"
