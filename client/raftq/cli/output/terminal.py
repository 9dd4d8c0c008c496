"""Terminal width, colours, and tables that fit.

Output to a pipe is never coloured, truncated, wrapped or omitted.
"""

import os
import re
import shutil
import sys
import textwrap
from collections.abc import Sequence
from typing import Final, Literal, NamedTuple, TextIO, TypeAlias

Tone: TypeAlias = Literal["bad", "warning", "good", "dim", "plain"]
_COLOURS: Final = {"bad": "31", "warning": "33", "good": "32", "dim": "2"}
GAP: Final = "  "
_NAME_WIDTH: Final = 14
"""Columns are dropped before names are truncated below this width."""
_NAME_WIDTH_MIN: Final = 6
_NOTE_WIDTH_MIN: Final = 40
"""With less space than this, a long column moves to its own line."""
_ONE_CELL_EACH: Final = re.compile("[ -~·…→◆█░]*")
"""ASCII and the symbols that raftq prints itself, whose width is known without importing Rich."""


class Toned(NamedTuple):
    """A value that a terminal shows in colour."""

    value: object
    tone: Tone


def width_of(stream: TextIO) -> int | None:
    """Return the width of a stream's terminal, or None for a pipe or a file."""
    return shutil.get_terminal_size().columns if stream.isatty() else None


def paint(text: str, tone: Tone, stream: TextIO) -> str:
    is_wanted = not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"
    if sys.platform == "win32" and "WT_SESSION" not in os.environ:
        return text  # Unlike Windows Terminal, the old console prints escape sequences as text.
    if text and tone in _COLOURS and is_wanted and stream.isatty():
        return f"\x1b[{_COLOURS[tone]}m{text}\x1b[0m"
    return text


def text_and_tone(value: object) -> tuple[str, Tone]:
    """Format a value, showing None as an empty string and a bool as yes or no."""
    if isinstance(value, Toned):
        return text_and_tone(value.value)[0], value.tone
    if isinstance(value, bool):
        return "yes" if value else "no", "plain"
    return "" if value is None else str(value), "plain"


def cells(text: str) -> int:
    """Return the display width of a string. Chinese characters and emoji take two cells."""
    if text.isascii() or _ONE_CELL_EACH.fullmatch(text):
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def cut(text: str, width: int | None) -> str:
    """Truncate a string to `width` cells, ending it with `…`."""
    if width is None or cells(text) <= width:
        return text
    text = text[:width]
    while text and cells(text) >= width:
        text = text[:-1]
    return text + "…"


def fold(line: str, width: int | None, indent: str = "") -> list[str]:
    """Wrap a line at spaces, keeping ids, paths and `commands` intact so they can be copied."""
    if width is None or len(line) <= width:
        return [line]
    available = width - len(indent) - 1
    joined = re.sub(
        "`[^`]*`", lambda m: m[0].replace(" ", "\0") if len(m[0]) <= available else m[0], line
    )
    lines = textwrap.wrap(
        joined,
        max(width, 1),
        subsequent_indent=indent,
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [part.replace("\0", " ") for part in lines] or [""]


class _Column:
    """A column of a table, with its heading as the first cell."""

    def __init__(self, name: str, values: Sequence[object]) -> None:
        self.name = name
        self.shown = [text_and_tone(value) for value in (Toned(name, "dim"), *values)]
        self.width = max(cells(text) for text, _ in self.shown)
        self.is_empty = not any(text for text, _ in self.shown[1:])
        kinds = {type(value.value if isinstance(value, Toned) else value) for value in values}
        self._is_number = not self.is_empty and kinds <= {int, float, type(None)}

    def cell(self, row: int) -> str:
        text, tone = self.shown[row]
        text = cut(text, self.width)
        padding, painted = " " * (self.width - cells(text)), paint(text, tone, sys.stdout)
        return padding + painted if self._is_number else painted + padding


def print_table(
    names: Sequence[str],
    rows: Sequence[Sequence[object]],
    *,
    drop: Sequence[str] = (),
    shorten: Sequence[str] = (),
    movable: str = "",
    cut_last: bool = False,
) -> None:
    """Print a table that fits the terminal. Output to a pipe is never shortened.

    Args:
        names: The headings.
        rows: One value per column. Wrap a value in `Toned` to colour it.
        drop: Columns to omit, in this order, on a narrow terminal, and whenever they are empty.
        shorten: Columns whose values may be truncated.
        movable: A column that gets the space that the others leave, or else moves below its row.
        cut_last: Truncate the last column to fit, or move it below its row if little space is left.
    """
    columns = [_Column(name, [row[at] for row in rows]) for at, name in enumerate(names)]
    width = width_of(sys.stdout)
    below: list[_Column] = []
    if width is not None:
        notes = [x for x in columns if x.name == movable or (cut_last and x is columns[-1])]
        columns = _fitted([x for x in columns if x not in notes], width, drop, shorten)
        for note in [column for column in notes if not column.is_empty]:
            available = width - _total(columns) - len(GAP)
            if available >= min(note.width, _NOTE_WIDTH_MIN):
                note.width = min(note.width, available)
                columns.insert(names.index(note.name), note)
            else:
                note.width = width - len(GAP)
                below.append(note)
    lines: list[str] = []
    for row in range(len(rows) + 1):
        lines.append(GAP.join(column.cell(row) for column in columns).rstrip())
        lines += [GAP + note.cell(row).rstrip() for note in below if row and note.shown[row][0]]
    print("\n".join(lines))


def _fitted(
    columns: list[_Column], width: int, drop: Sequence[str], shorten: Sequence[str]
) -> list[_Column]:
    kept = [column for column in columns if not (column.is_empty and column.name in drop)]
    for name in drop:
        spare = sum(max(column.width - _NAME_WIDTH, 0) for column in kept if column.name in shorten)
        if _total(kept) - spare > width:
            kept = [column for column in kept if column.name != name]
    names = [column for column in kept if column.name in shorten]
    while names and _total(kept) > width:
        widest = max(names, key=lambda column: column.width)
        if widest.width <= _NAME_WIDTH_MIN:
            break
        widest.width -= 1
    return kept


def _total(columns: Sequence[_Column]) -> int:
    return sum(column.width for column in columns) + len(GAP) * (len(columns) - 1)
