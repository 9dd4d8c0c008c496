"""Decides whether a task matches the text of a search. Every search and bulk action uses this.

The decision depends only on what the history stores, so it does not change when a task finishes.
"""

import re
from collections.abc import Iterator
from itertools import pairwise
from typing import Final, NamedTuple
from unicodedata import normalize

from raftq.protocol.history import TaskSummary, id_in
from raftq.protocol.options import TaskOptions
from raftq.protocol.search.criteria import keys_of
from raftq.protocol.task_limits import without_unlimited_key
from raftq.protocol.wire.envelope import ARGUMENT_CHARACTERS_MAX

FOLDED_TO_ASCII: Final = "ßİŉſẚẞ\u212aﬀﬁﬂﬃﬄﬅﬆ"
"""The other characters for which `fold` returns ASCII letters."""
NAMES_SEPARATOR: Final = "\x1f"
"""In the history, this separates a task's keys from the names of its parameters."""
_TERM: Final = re.compile(
    r"""(?:(?P<name>[^\s="'(]+)=)?
    (?: "(?P<phrase>[^"]*[^"\s][^"]*)" | (?<==)'(?P<single>[^']*)' | (?P<word>\S+) )(?!\S)""",
    re.VERBOSE,
)
_NUMBER: Final = re.compile(r"-?\d+(\.\d+)?")
_HEXADECIMAL: Final = re.compile(r"(?=.*[a-f])[0-9a-f]{7}[0-9a-f-]*")
_NUMBERED_ID: Final = re.compile(r"\d[\w@./:,) -]*")
_CALL_SYNTAX: Final = re.compile(r"""[\\'",:()\[\]{}<>]""")


def fold(text: str) -> str:
    """Return the form in which strings are compared: case-folded, and with accents composed.

    Unicode folds `İ` to `i` and a combining dot, which is removed so that `istanbul` matches.
    """
    if text.isascii():
        return text.lower()
    return normalize("NFC", normalize("NFC", text).casefold().replace("i\u0307", "i"))


def keys_text(options: TaskOptions | None) -> str:
    """Return the keys of a task that a search covers."""
    if (options := without_unlimited_key(options)) is None:
        return ""
    return " ".join(filter(None, keys_of(options))).replace(NAMES_SEPARATOR, " ")


class Term(NamedTuple):
    """A word, a quoted phrase or `name=value`. All of its strings are folded."""

    name: str
    value: str
    pattern: re.Pattern[str]
    """Finds the term in a string. `name=value` can be a part of a string too, such as a URL."""
    worker_pattern: re.Pattern[str] | None
    """Finds whole parts of a worker's name. None for a number, which could be its pid."""
    is_syntax: bool
    """Whether it has punctuation of a call, so that it may be copied from a displayed one."""


class TextQuery:
    """The parsed text of a search. A task matches if it has all terms, or if the text is its id."""

    def __init__(self, text: str) -> None:
        self.task_id: Final = id_in(text)
        self.own_id: Final = text.strip()
        self.terms: Final = [*map(_term, _TERM.finditer(fold(text)))]
        values = [term.value for term in self.terms if term.value]
        self._needles: Final = [re.compile(_pattern(value)) for value in values]
        self._numbered: Final = [*_numbered_words(self.terms)]

    def is_id_of(self, task: TaskSummary) -> bool:
        return task.id == self.task_id or task.own_id == self.own_id

    def matches(self, task: TaskSummary, names: str, keys: str) -> bool:
        """`names` are the parameters of the positional arguments, separated by spaces."""
        if not self.terms or self.is_id_of(task):
            return True
        if not self.may_match(task.call, task.name, names, keys, task.error, task.worker):
            return False
        shown, worker = fold(task.call), fold(task.worker or "")
        function, arguments = _parsed_call(task, names)
        text = fold("\n".join([function, keys, task.error, *map(_text_of, arguments)]))
        if task.own_id is not None and "\\" in shown:  # Celery does not escape backslashes.
            text += f"\n{shown}"
        has_all_terms = all(
            term.pattern.search(text)
            or (term.is_syntax and term.pattern.search(shown))
            or (term.worker_pattern is not None and term.worker_pattern.search(worker))
            or (term.name and any(_has_value(argument, term) for argument in arguments))
            for term in self.terms
        )
        return has_all_terms and all(
            _is_in_parameter(word, number, arguments, text) for word, number in self._numbered
        )

    def may_match(self, call: str, *others: str | None) -> bool:
        """Rule out most tasks without parsing their call. `others` are all their other strings."""
        if "\\" in call:  # An escape can hide a match until the call is parsed.
            return True
        text = fold("\n".join([call, *filter(None, others)]))
        return all(needle.search(text) for needle in self._needles)


def _term(match: re.Match[str]) -> Term:
    name, value = match["name"] or "", match["phrase"] or match["word"] or match["single"]
    searched = match[0] if name else value
    pattern = _pattern(searched)
    worker_pattern = None
    if name:
        pattern = rf"(?<![a-z0-9_]){pattern}(?![a-z0-9_]|\.\d)"
    elif any(map(str.isalpha, value)):
        worker_pattern = re.compile(rf"(?<![^\W_]){re.escape(value)}(?![^\W_])")
    is_syntax = _CALL_SYNTAX.search(searched) is not None
    return Term(name, value, re.compile(pattern), worker_pattern, is_syntax)


def number_pattern(term: Term) -> re.Pattern[str] | None:
    """Return the expression that finds a term's value, if that is a number without punctuation."""
    is_number = _NUMBER.fullmatch(term.value) and not term.is_syntax
    return re.compile(_pattern(term.value)) if is_number else None


def _pattern(word: str) -> str:
    """Return a regular expression that finds a word, but not a part of a longer number.

    A trailing `…` shows that a number was truncated. The word precedes the lookbehinds, because
    `re` finds a literal prefix much faster.
    """
    escaped = re.escape(word)
    if number := _NUMBER.fullmatch(word):
        # A hyphen is a sign unless it follows a letter or a digit, as in `order-17`.
        before = rf"(?<![a-z\d]{escaped})(?<!\d\.{escaped})(?<!(?<![^\W_])-{escaped})"
        zeros = "" if number[1] else r"(?:\.0+)?"
        after = r"(?![a-z\d…]|\.[\d…])"
        if len(word) == 4:  # It must not be one of the three short groups of a UUID.
            after += r"(?!(?:-[0-9a-f]{4}){0,2}-[0-9a-f]{12})"
        return f"{escaped}{before}{zeros}{after}"
    if _HEXADECIMAL.fullmatch(word):  # People shorten hashes and UUIDs at any digit.
        return escaped
    before = rf"(?<!\d{escaped})" if _NUMBERED_ID.fullmatch(word) else ""
    return escaped + before + (r"(?![\d…])" if word[-1].isdecimal() else "")


_KEYWORD: Final = re.compile(r"""([^'"(\[{<,=]+)=""")
_TOKEN: Final = re.compile(
    r"""(?P<placeholder> <[\d,]+\ bytes(?:\ of\ [^>]*)?> | <results?\ of\ its\ parents?> | \*\*\*?)
    | (?: b?'(?P<single>(?:[^'\\]+|\\.?)*)'? | b?"(?P<double>(?:[^"\\]+|\\.?)*)"?
        | (?P<literal>[^\s,:'"()\[\]{}]+) ) (?P<colon>:)?
    | (?P<open>[(\[{]) | (?P<close>[)\]}]) | (?P<comma>,)""",
    re.VERBOSE,
)
"""A string lacks its closing quote if it was truncated."""
_ESCAPE: Final = re.compile(
    r"\\(?:([\\'nrt])|x([0-9a-f]{2})|u([0-9a-f]{4})|U(00(?:0[0-9a-f]|10)[0-9a-f]{4}))"
)
_ESCAPED: Final = {"\\": "\\", "'": "'", "n": "\n", "r": "\r", "t": "\t"}


class ShownArgument(NamedTuple):
    """One argument without quotes and escapes. A masked or omitted one has no values."""

    name: str
    """The name of its parameter, or "" if that is unknown."""
    keys: list[str]
    """The keys and field names inside it."""
    values: list[tuple[str, str]]
    """Its strings, numbers and other scalars, each after the innermost name that contains it."""


def shown_arguments(text: str, names: list[str]) -> Iterator[ShownArgument]:
    """Parse the text between the parentheses of a call. Any text is accepted.

    That text is all that the history keeps of the arguments. `names` are the parameters of the
    positional ones.
    """
    start, positional = 0, iter(names)
    while start < len(text):
        if keyword := _KEYWORD.match(text, start):
            name, start = keyword[1], keyword.end()
        else:
            name = next(positional, "")
        argument, start = _argument_at(text, start, name)
        yield argument


def _argument_at(text: str, start: int, name: str) -> tuple[ShownArgument, int]:
    """Parse one argument of a displayed call. Return it and the position of the next one.

    Each scalar is paired with the innermost dict key above it, or else with the parameter's `name`:
    `[1, {'id': 2}]` gives the keys ["id"] and the values [(name, "1"), ("id", "2")].
    """
    limit = start + ARGUMENT_CHARACTERS_MAX
    is_truncated = text[limit - 1 : limit + 2] == "…, "  # The ellipsis is its last character.
    # The quotes and brackets of a truncated argument are not closed, so only its length ends it.
    end = limit if is_truncated else len(text)
    argument = ShownArgument(name, keys=[], values=[])
    current_key = name
    outer_keys: list[str] = []  # For each open bracket, this has the key to restore after it.
    for token in _TOKEN.finditer(text, start, end):
        if token["open"]:
            outer_keys.append(current_key)
        elif token["close"]:
            if outer_keys:
                current_key = outer_keys.pop()
        elif token["comma"]:
            if not outer_keys:  # A comma outside all brackets ends the argument.
                next_start = token.end()
                if text.startswith(" ", next_start):
                    next_start += 1
                return argument, next_start
        elif not token["placeholder"]:  # A placeholder, such as ***, is not a value.
            quoted = token["single"] or token["double"] or ""
            scalar = token["literal"] or _ESCAPE.sub(_unescaped, quoted)
            if token["colon"]:  # A scalar before a colon is a dict key.
                current_key = scalar
                argument.keys.append(scalar)
            else:
                argument.values.append((current_key, scalar))
    return argument, end + len(", ")


def _unescaped(escape: re.Match[str]) -> str:
    return _ESCAPED[escape[1]] if escape[1] else chr(int(escape[escape.lastindex or 0], 16))


def _parsed_call(task: TaskSummary, parameter_names: str) -> tuple[str, list[ShownArgument]]:
    """Return the task's and its function's names as two lines, and the parsed arguments."""
    name = task.name or ""
    function, parenthesis, rest = task.call.partition("(")
    if not parenthesis or not rest.endswith(")"):  # Only the size of the payload is shown.
        return name, []
    return f"{name}\n{function}", [*shown_arguments(rest[:-1], parameter_names.split())]


def _text_of(argument: ShownArgument) -> str:
    return "\n".join([argument.name, *argument.keys, *(value for _, value in argument.values)])


def _has_value(argument: ShownArgument, term: Term) -> bool:
    wanted = (term.value, f"{term.value}.0") if _NUMBER.fullmatch(term.value) else (term.value,)
    return any(fold(value) in wanted and fold(name) == term.name for name, value in argument.values)


def _numbered_words(terms: list[Term]) -> Iterator[tuple[str, Term]]:
    """Yield each word that a number follows, with that number."""
    for word, number in pairwise(terms):
        if not word.name and not number.name and _NUMBER.fullmatch(number.value):
            yield word.value, number


def _is_in_parameter(word: str, number: Term, arguments: list[ShownArgument], text: str) -> bool:
    """Return whether a word and the number after it, as in the search `order 17`, match together.

    If `order` is a parameter, the 17 must be in its value, or follow that word in the text.
    That excludes `order=3, quantity=17`. A word that names no parameter always passes.
    """
    named = [argument for argument in arguments if fold(argument.name) == word]
    if not named or any(number.pattern.search(fold(_text_of(argument))) for argument in named):
        return True
    return re.search(rf"""{re.escape(word)}[\s"]+{number.pattern.pattern}""", text) is not None
