"""Checks cron expressions, and rewrites them into the form that all nodes can evaluate.

Schedules are stored in this form, because an older node may become the leader.
"""

import re
from typing import Final

_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_RANGE_TO_SUNDAY: Final = re.compile(
    r"\b(MON|TUE|WED|THU|FRI|SAT|[1-7])-(?:SUN|0)\b(?=\S*\s*\Z)", re.IGNORECASE
)
"""A range in the last field that starts after Sunday. `SUN-SUN` is a single day and stays one."""
_FIELDS: Final = (
    ("minute", 60, "hour"),
    ("hour", 24, "day"),
    ("day", 31, "month"),
    ("month", 12, "year"),
    ("weekday", 7, "week"),
)
"""The name of each field, the number of its values, and the period in which they repeat."""


def portable_cron(text: str) -> str:
    """Expand a nickname such as `@daily`, and apply `with_sunday_as_7`.

    Any other string is returned unchanged, so that a stored schedule keeps its pending tick.
    """
    return _NICKNAMES.get(text.strip().lower()) or with_sunday_as_7(text)


def with_sunday_as_7(text: str) -> str:
    """Rewrite ranges such as `SAT-SUN`, which cronsim reads as descending from 6 to 0."""
    return _RANGE_TO_SUNDAY.sub(r"\1-7", text)


def step_warning(text: str | None) -> str | None:
    """Return a warning if a step exceeds its field's range, so that it matches only one value."""
    for field, (name, size, cycle) in zip((text or "").split(), _FIELDS, strict=False):
        for step in re.findall(r"/([0-9]{1,9})", field):
            if int(step) > size:
                return (
                    f"cron {text!r}: the step /{step} exceeds the range of the {name} field, so it "
                    f"matches once every {cycle}; use a larger field or an interval (`every`)"
                )
    return None
