"""Declare and parse the options that set limits, weights and task options."""

from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any

from raftq.cli.inputs.options import option
from raftq.cli.output import usage
from raftq.cli.output.settings_text import NOTHING
from raftq.client.arguments.rates import rate_of
from raftq.client.arguments.sizes import size_bytes
from raftq.client.arguments.task_options import TASK_KEYWORDS, read_option
from raftq.protocol.errors import InvalidRequest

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


def task_keywords(flags: Mapping[str, object], except_for: tuple[str, ...]) -> dict[str, Any]:
    """Return the task options that are set among the parameters of a command."""
    wanted = TASK_KEYWORDS.difference(except_for)
    return {name: value for name, value in flags.items() if name in wanted and value is not None}
