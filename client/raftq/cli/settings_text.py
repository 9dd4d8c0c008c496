"""Parse and format rates, sizes, backoffs and other settings in command-line syntax."""

from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Final

from raftq.cli import times, usage
from raftq.cli.options import option
from raftq.cli.output import printable
from raftq.client import Backoff, KeyLimit, QueueSettings, Quota, Rate
from raftq.client.arguments.rates import rate_of
from raftq.client.arguments.sizes import size_bytes, size_in_words
from raftq.client.arguments.task_options import TASK_KEYWORDS, read_option
from raftq.protocol.errors import InvalidRequest

NOTHING: Final = "none"
"""The value that removes a limit."""
Concurrency = Annotated[str | None, option("N", "The maximum number of leased tasks, or 'none'.")]
LeaseRate = Annotated[
    str | None,
    option("RATE", "The maximum lease rate, such as 10/s or '100/5m burst 20', or 'none'."),
]
TasksMax = Annotated[
    str | None, option("N", "The maximum number of unfinished tasks, or 'none'.", "--max-tasks")
]


def bounds(**given: str | None) -> dict[str, Any]:
    """Parse the limits that were given, mapping `none` to None. An error names its option."""
    readers: dict[str, Callable[[str], object]] = {
        "concurrency": read_count,
        "rate": rate_of,
        "tasks_max": read_count,
        "payload_bytes_max": size_bytes,
        "enqueue_rate": rate_of,
        "expires_unused": str,
    }
    values: dict[str, object] = {}
    for name, text in given.items():
        if text is not None and text.strip().lower() == NOTHING:
            values[name] = None
        elif text is not None:
            values[name] = read_option(f"--{usage.spelling(name)}", text, readers[name])
    return values


def read_count(text: str) -> int:
    if not text.strip().isascii() or not text.strip().isdigit():
        raise InvalidRequest(f"invalid number {text!r}: expected a whole number or {NOTHING!r}")
    return int(text)


def read_weights(texts: Sequence[str], present: Mapping[str, int]) -> dict[str, int]:
    """Apply `KEY=WEIGHT` arguments to the current weights, omitting the default weight of 1."""
    weights: dict[str, int] = {} if NOTHING in texts else dict(present)
    for text in texts:
        key, separator, weight = text.rpartition("=")
        if text == NOTHING:
            continue
        if not separator or not key or not weight.isascii() or not weight.isdigit():
            raise InvalidRequest(f"invalid weight {text!r}: expected KEY=WEIGHT, such as 'gold=3'")
        weights[key] = int(weight)
    return {key: weight for key, weight in weights.items() if weight != 1}


def settings_fields(settings: QueueSettings | KeyLimit | Quota) -> dict[str, object]:
    """Return settings with the names and syntax of their options."""
    fields: dict[str, object] = {}
    for name in settings.__struct_fields__:
        shown = usage.spelling(name.removesuffix("_ms"))
        fields[shown] = _setting(name, getattr(settings, name))
    return fields


def _setting(name: str, value: object) -> object:
    if isinstance(value, Rate):
        return rate_text(value)
    if isinstance(value, Backoff):
        return backoff_text(value)
    if isinstance(value, dict):
        return weights_text(value)  # pyright: ignore[reportUnknownArgumentType]  # `fair_weights` is the only one.
    if name.endswith("_ms") and isinstance(value, int):
        return times.duration(value)
    if "bytes" in name and isinstance(value, int):
        return size_in_words(value)
    return NOTHING if value is None else value


def weights_text(weights: Mapping[str, int]) -> str:
    shown = ", ".join(f"{printable(key.encode())}={weight}" for key, weight in weights.items())
    return shown or NOTHING


def rate_text(rate: Rate) -> str:
    per = times.duration(rate.per_ms)
    if per[0] == "1" and per[1:].isalpha():
        per = per[1:]  # Write 10/s, not 10/1s.
    burst = "" if rate.burst == 1 else f" burst {rate.burst}"
    return f"{rate.count}/{per}{burst}"


def backoff_text(backoff: Backoff) -> str:
    if backoff.base_ms == 0:
        return "0"
    base, longest = times.duration(backoff.base_ms), times.duration(backoff.max_ms)
    return f"{base} {backoff.kind} max {longest} jitter {backoff.jitter_percent}"


def rough_size(size: int) -> str:
    """Return a measured size with its unit: `900B`, `1.5MiB`."""
    power = min(max(size.bit_length() - 1, 0) // 10, 4)
    return f"{size / 1_024**power:.1f}{'KMGT'[power - 1]}iB" if power else f"{size}B"


def task_keywords(flags: Mapping[str, object], except_for: tuple[str, ...]) -> dict[str, Any]:
    """Return the task options that are set among the parameters of a command."""
    wanted = TASK_KEYWORDS.difference(except_for)
    return {name: value for name, value in flags.items() if name in wanted and value is not None}
