"""The cells of the table of values by channel in which a value changes without any report."""

from collections.abc import Collection
from typing import NamedTuple


class ListedException(NamedTuple):
    """It applies to the silent cells of some kinds and families. No kinds or families mean all."""

    value: str
    arrives: str
    reason: str
    kinds: Collection[str] = ()
    families: Collection[str] = ()
    is_only_untyped: bool = False
    """Whether it applies only if the receiver specifies no type."""

    def covers(self, kind, family, is_typed):
        return (
            kind in (self.kinds or [kind])
            and family in (self.families or [family])
            and not (self.is_only_untyped and is_typed)
        )


EXCEPTIONS = (
    ListedException(
        "Any value, for a listener without an annotation",
        "JSON data: bytes, dates and dict keys are strings",
        "All listeners share one payload, and each decodes it by its own annotations.",
        families=["topic"],
        is_only_untyped=True,
    ),
    ListedException(
        "A `datetime` with a time zone",
        "The same moment in UTC",
        "A MessagePack timestamp has no time zone.",
        kinds=["datetime with an offset"],
    ),
    ListedException(
        "`IntEnum`, `StrEnum`, `Counter`, `OrderedDict` or `bytearray`, read without a type",
        "An `int`, `str`, `dict` or `bytes`",
        "The two values are equal.",
        kinds=["IntEnum", "StrEnum", "Counter", "OrderedDict", "bytearray"],
        is_only_untyped=True,
    ),
    ListedException(
        "An object, an enum, a set or a value near the size limit, read without `type=`",
        "Plain data, such as a dict",
        "The sender does not know whether the receiver specifies a type.",
        families=["signal", "feed item"],
        is_only_untyped=True,
    ),
    ListedException(
        "An instance of a subclass, read as its base class",
        "The base class, without the other fields",
        "All fields are stored, and the receiver's type selects among them.",
        kinds=["dataclass subclass", "model subclass"],
        families=["signal", "feed item", "topic"],
    ),
    ListedException(
        "An annotated result, read by `parent_results()` or `app.job(id)`",
        "Plain data, such as a dict",
        "An id does not specify a type. Use `task.job(id)` or a chain.",
        families=["result by id"],
    ),
)


def markdown() -> str:
    """Return the exceptions as a table for the manual."""
    lines = ["| Value | Channel | Arrives as | Reason |", "|---|---|---|---|"]
    for listed in EXCEPTIONS:
        channels = ", ".join(listed.families).capitalize() or "Any"
        lines.append(f"| {listed.value} | {channels} | {listed.arrives} | {listed.reason} |")
    return "\n".join(lines) + "\n"
