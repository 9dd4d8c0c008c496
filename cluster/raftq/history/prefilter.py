"""Builds the SQL condition that skips most rows which cannot match the text of a search.

It must never reject a row that `TextQuery.matches` accepts. SQLite ignores the case of ASCII
letters only, and a stored call has escapes, so it uses only the parts of a term that neither
affects.
"""

import re
import sqlite3
from typing import Final

from raftq.protocol.search.query import FOLDED_TO_ASCII, TextQuery, fold

_DIGITS: Final = re.compile(r"[0-9]+")
_PLAIN: Final = re.compile(r"[a-z0-9@./_-]+")
"""An underscore is a wildcard for LIKE, which only lets more rows through."""
_STABLE: Final = re.compile(rf"(?:(?![{fold(FOLDED_TO_ASCII)}])[a-z0-9@./_-])+")
"""The plain characters to which no other one folds, as `ß` does to `ss`."""
_SELECTIVE_CHARACTERS: Final = 4
_TERMS_MAX: Final = 8
_NAMES_MAX: Final = 1_000


def text_condition(db: sqlite3.Connection, query: TextQuery) -> tuple[str, list[object]]:
    """Return SQL that requires each term in some column of `tasks` or `kinds`, with parameters."""
    # Numbers, the terms without a `worker_pattern`, go first: they are cheap to find and rare.
    # Only values are tested, because parameter names occur in every row of their task.
    terms = sorted(query.terms, key=lambda term: term.worker_pattern is not None)[:_TERMS_MAX]
    parts, parameters = ["1"], list[object]()
    for term in terms:
        columns = ["call", "keys", "error"]
        if term.worker_pattern is not None:
            columns.append("worker")
        if _may_be_in_a_name(db, term.value):  # The call of a large payload lacks the name.
            columns.append("name")
        tests = [_column_test(term.value, column) for column in columns]
        parts.append(f"({' OR '.join(test for test, _ in tests)})")
        parameters += [value for _, values in tests for value in values]
    return " AND ".join(parts), parameters


def _may_be_in_a_name(db: sqlite3.Connection, word: str) -> bool:
    names = db.execute(f"SELECT DISTINCT name FROM kinds LIMIT {_NAMES_MAX}").fetchall()
    return len(names) == _NAMES_MAX or any(word in fold(name) for (name,) in names)


def _column_test(word: str, column: str) -> tuple[str, list[str]]:
    """Return the cheapest SQL test that is true if a column can contain a case-folded word.

    A column that contains the word also contains each part of it, so testing one part loses no
    match: "order-1234" needs only "1234". LIKE ignores only ASCII case, so a test for "ss" must
    also accept any row with a character that folds to ASCII, such as `ß`.
    """

    def longest_run(pattern: re.Pattern[str]) -> str:
        return max(pattern.findall(word), key=len, default="")

    digits, ascii_run = longest_run(_DIGITS), longest_run(_PLAIN)
    if digits and (digits == ascii_run or len(digits) >= _SELECTIVE_CHARACTERS):
        return f"instr({column}, ?)", [digits]  # Digits have no case, so they need no LIKE.
    is_not_ascii = f"length({column}) < length(CAST({column} AS BLOB))"  # Or it has a NUL.
    if not word.isascii() and len(ascii_run) < _SELECTIVE_CHARACTERS:
        # "été" has too little ASCII to search for, so accept any non-ASCII text and any escape.
        return f"{is_not_ascii} OR instr({column}, '\\')", []
    like = f"{column} LIKE ?"
    if column != "call":  # LIKE and GLOB stop at a NUL character, which only a call escapes.
        like += f" OR instr({column}, char(0))"
    stable_run = longest_run(_STABLE)  # No non-ASCII character folds to these, so LIKE suffices.
    if stable_run == ascii_run or len(stable_run) >= _SELECTIVE_CHARACTERS:
        return like, [f"%{stable_run}%"]
    may_fold_to_ascii = f"{is_not_ascii} AND {column} GLOB ?"
    return f"{like} OR {may_fold_to_ascii}", [f"%{ascii_run}%", f"*[{FOLDED_TO_ASCII}]*"]
