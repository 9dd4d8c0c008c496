"""Format rates, sizes, backoffs and other settings in command-line syntax."""

from collections.abc import Mapping
from typing import Final

from raftq.cli.output import printable, times, usage
from raftq.client import Backoff, KeyLimit, QueueSettings, Quota, Rate
from raftq.client.arguments.sizes import size_in_words

NOTHING: Final = "none"
"""The value that removes a limit."""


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
