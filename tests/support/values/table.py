"""Runs the table of values by channel, and counts its cells by outcome.

    python -m tests.support.values.table [--write]

`--write` pins the outcomes. Review the difference: a cell that was intact must stay intact.
"""

import sys
from collections import Counter
from functools import cache
from pathlib import Path
from typing import Any

from tests.support.values.cells import Outcome, run_cell
from tests.support.values.channel_exceptions import EXCEPTIONS
from tests.support.values.channels import CHANNELS
from tests.support.values.kinds import KINDS, ROWS, UNANNOTATED

PINNED = Path(__file__).parents[2] / "fixtures/values_by_channel.txt"
FAMILIES = {
    family: [name for name, channel in CHANNELS.items() if channel.family == family]
    for family, *_ in CHANNELS.values()
}
_HEADER = f"""\
# Written by `python -m tests.support.values.table --write`.
# A line has the outcomes of a value with its annotation, and then without. The columns are:
# {", ".join(FAMILIES)}.
# . intact, R rejected, W Python warning, L log line, x listed in channel_exceptions.py
"""


@cache
def cell_at(row, channel):
    return run_cell(ROWS[row], channel)


def exception_for(row, family):
    is_typed = ROWS[row].annotation is not Any and family != "progress"
    kind = row.removesuffix(UNANNOTATED)
    return next((listed for listed in EXCEPTIONS if listed.covers(kind, family, is_typed)), None)


def outcome_at(row, channel):
    """Return a cell's outcome. No exception covers a lost field."""
    cell = cell_at(row, channel)
    is_listed = not cell.is_lossy and exception_for(row, CHANNELS[channel].family)
    return Outcome.EXCEPTION if cell.outcome is Outcome.SILENT and is_listed else cell.outcome


@cache
def pinned():
    """Return the expected outcomes by row and family."""
    outcomes = {}
    for line in PINNED.read_text().removeprefix(_HEADER).splitlines():
        typed, untyped, kind = line.split(maxsplit=2)
        for row, letters in (kind, typed), (kind + UNANNOTATED, untyped):
            outcomes[row] = dict(zip(FAMILIES, map(Outcome, letters), strict=True))
    return outcomes


def _letters(row):
    return "".join(outcome_at(row, channels[0]) for channels in FAMILIES.values())


def main():
    counts = Counter(outcome_at(row, channel) for row in ROWS for channel in CHANNELS)
    print(f"{counts.total()} cells: {len(ROWS)} rows by {len(CHANNELS)} channels")
    for outcome in Outcome:
        print(f"{counts[outcome]:5} {outcome.name.lower().replace('_', ' ')}")
    if "--write" in sys.argv:
        lines = [f"{_letters(kind)}  {_letters(kind + UNANNOTATED)}  {kind}\n" for kind in KINDS]
        PINNED.write_text(_HEADER + "".join(lines))


if __name__ == "__main__":
    main()
