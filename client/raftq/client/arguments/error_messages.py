"""Error messages for invalid options, phrased with the names that the caller used.

A misspelled keyword is rejected with a suggestion. Decoder errors are translated:
`Expected `int` <= 43200000 - at `$[3]`` becomes `lease is too long: at most 12h`.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, TypeVar, cast

from msgspec import Struct

from raftq.client.arguments.times import in_words
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import NAME_PATTERN
from raftq.protocol.vocabulary import PATTERN_WORDS, translate_option_name

T = TypeVar("T")

DOCUMENTED_SPELLINGS: Final = {
    f"{name}_max": f"max_{name}"
    for name in ("attempts", "crashes", "tasks", "payload_bytes", "count")
}
"""The released `attempts_max` is documented as `max_attempts`. The released spelling is also the
name of the field on the wire and in JSON."""
RELEASED_SPELLINGS: Final = {new: old for old, new in DOCUMENTED_SPELLINGS.items()}
_PROBLEM: Final = re.compile(
    r"(?:malformed request: )?(?:\w+: )?(?P<what>.+) - at `\$(?P<path>.*)`"
)
_BOUND: Final = re.compile(
    r"Expected `(?P<type>\w+)`(?P<length> of length)? (?P<sign>[<>]=) (?P<bound>\d+)"
)
_TYPE: Final = re.compile(r"Expected `(?P<type>\w+)(?: \| null)?`, got")
_TYPES: Final = {
    "str": "text",
    "int": "a whole number",
    "bool": "True or False",
    "bytes": "bytes",
    "array": "a list",
}
_PATTERN: Final = re.compile(r"Expected `str` matching regex '(?P<pattern>.*)'")
_STEP: Final = re.compile(r"\[(?P<index>\d+|\.\.\.)\]|\.(?P<field>\w+)")
_KEYWORDS: Final = {
    "expires_after_ms": "expires",
    "unique_ms": "unique_for",
    "not_before_at_ms": "not_before",
    **DOCUMENTED_SPELLINGS,
}
"""Wire fields whose keyword has a different name. Other fields only lose their unit suffix."""
_CONTAINER_FIELDS: Final = frozenset(
    {"tasks", "options", "items", "parts", "follow_ups", "changes", "schedule", "limit", "quota"}
)
"""Fields that only contain other fields and are not keywords themselves."""


def describe_invalid_value(text: str, sent: Struct) -> str:
    """Rephrase msgspec's error about `sent` with keyword names, if the error contains a path."""
    problem = _PROBLEM.search(text)
    if problem is None:
        return text
    names, value = _follow_path(sent, problem["path"])
    is_time = bool(names) and names[-1].endswith("_ms")
    keywords = [_keyword(name) for name in names if name not in _CONTAINER_FIELDS]
    what = _problem(problem["what"].replace("\\\\", "\\"), value, is_time)
    return f"{': '.join(keywords[:2]) or 'the call'} {what}"


def _problem(what: str, value: object, is_time: bool) -> str:
    if bound := _BOUND.match(what):
        number, is_upper = int(bound["bound"]), bound["sign"] == "<="
        edge = "at most" if is_upper else "at least"
        if is_time:
            return f"is too {'long' if is_upper else 'short'}: {edge} {in_words(number)}"
        unit = {"str": "characters", "bytes": "bytes"}.get(bound["type"])
        if unit:
            return f"is too {'long' if is_upper else 'short'}: {edge} {number} {unit}"
        return f"must {'have' if bound['length'] else 'be'} {edge} {number}"
    if (pattern := _PATTERN.match(what)) and pattern["pattern"] in PATTERN_WORDS:
        return f"is {_short(value)}; a name has {PATTERN_WORDS[pattern['pattern']]}"
    if (kind := _TYPE.match(what)) and kind["type"] in _TYPES and not isinstance(value, dict):
        return f"must be {_TYPES[kind['type']]}, not {type(value).__name__}"
    return f"is wrong: {what[:1].lower()}{what[1:]}"


def _keyword(field: str) -> str:
    return _KEYWORDS.get(field, field.removesuffix("_ms").removesuffix("_after"))


def _follow_path(value: Any, path: str) -> tuple[list[str], object]:
    """Follow a msgspec error path; return the field names along it and the value at its end."""
    names: list[str] = []
    for step in _STEP.finditer(path):
        if isinstance(value, Struct):
            # A message's tag precedes its fields.
            tags = value.__struct_config__.tag is not None
            names.append(step["field"] or value.__struct_fields__[int(step["index"]) - tags])
            value = getattr(value, names[-1], None)
        elif isinstance(value, list | tuple):
            value = cast("Sequence[object]", value)[int(step["index"])]
    return names, value


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else f"{text[:59]}…"


def checked_name(what: str, name: object) -> str:
    """Return `name` if it is a valid queue name, or raise InvalidRequest."""
    if not isinstance(name, str) or not re.match(NAME_PATTERN, name):
        raise InvalidRequest(f"{what} is {_short(name)}; a name has {PATTERN_WORDS[NAME_PATTERN]}")
    return name


def either(name: str, value: T, alias: str, other: T | None, default: T | None = None) -> T:
    """Return the value of an option with an alias; raise InvalidRequest if the two conflict."""
    if other is None:
        return value
    if value not in (default, other):
        raise InvalidRequest(f"{alias} is an alias of {name}; pass only one of them")
    return other


def one_spelling(keyword: str, value: T | None, released_value: T | None) -> T | None:
    """Return the value that was given under either spelling of a documented keyword."""
    if value is not None and released_value is not None:
        raise _both_given(keyword)
    return released_value if value is None else value


def reject_both_spellings(keywords: Mapping[str, Any]) -> None:
    """Raise InvalidRequest if an option is present under both of its spellings."""
    for keyword in keywords:
        if RELEASED_SPELLINGS.get(keyword) in keywords:
            raise _both_given(keyword)


def _both_given(keyword: str) -> InvalidRequest:
    return InvalidRequest(
        f"{RELEASED_SPELLINGS[keyword]} is the old name of {keyword}; pass only {keyword}"
    )


_NOT_NEEDED: Final = {
    "bind": "omit `self`; `raftq.current()` returns the task's context",
    "pass_context": "`raftq.current()` returns the context of the running task",
    "acks_late": "a task is always acknowledged after it has run",
    "reject_on_worker_lost": "a task is always redelivered if its worker dies",
    "track_started": "a running task always has the state 'leased'",
    "ignore_result": "return None; 'result_ttl' sets how long an outcome is kept",
    "store_results": "results are always kept; 'result_ttl' sets how long",
}
"""Options of other task queues that have no equivalent here, with advice for each."""


def reject_unknown_options(given: Iterable[str], known: Iterable[str], where: str) -> None:
    """Raise InvalidRequest, with a suggestion, if any keyword is unknown."""
    names = sorted(known)
    for keyword in given:
        if keyword not in names:
            names = [x for x in names if DOCUMENTED_SPELLINGS.get(x) not in names]
            ours = translate_option_name(keyword)
            ours = ours if ours in names else DOCUMENTED_SPELLINGS.get(ours, ours)
            hint = f"; here it is {ours!r}" if ours in names else did_you_mean(keyword, names)
            if keyword.endswith("retries") and ours in names:
                hint += ", which also counts the first attempt"
            if keyword in _NOT_NEEDED:
                hint = f"; {_NOT_NEEDED[keyword]}"
            advice = hint or f"; the options are {', '.join(names)}"
            raise InvalidRequest(f"{where} has no option {keyword!r}{advice}")


def did_you_mean(name: str, known: Iterable[str]) -> str:
    """Return ` (did you mean …?)`, or an empty string if no known name is similar."""
    import difflib  # A top-level import would slow down the start of every command.

    near = difflib.get_close_matches(name, list(known), 1)
    return f" (did you mean {near[0]!r}?)" if near else ""
