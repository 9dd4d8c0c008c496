"""The filter options, which are the same for every command that selects tasks."""

from inspect import Parameter
from typing import Annotated, Any, Final, cast

from raftq.cli import output
from raftq.cli.inputs.options import OptionSet, option
from raftq.cli.output.times import read_past
from raftq.client import FilterKeywords
from raftq.protocol import limits
from raftq.protocol.history import ShownState

_STATES: Final = ", ".join(state for state in ShownState if state is not ShownState.FAILED)


def _filter(metavar: str, help: str, *names: str, kind: Any = list[str], **settings: Any) -> Any:
    declaration = option(metavar, help, *names, rich_help_panel="Filters", **settings)
    return Annotated[kind | None, declaration]


_OPTIONS: Final[dict[str, Any]] = {
    "queue": _filter("NAME", "Only tasks in this queue.", "--queue", "-q"),
    "name": _filter("NAME", "Only tasks with this name.", "--name"),
    "states": _filter(
        "STATE",
        f"Only these states, separated by commas: {_STATES}. A search also accepts failed.",
        "--state",
        "-s",
    ),
    "signal": _filter("NAME", "Only tasks that are waiting for this signal.", "--signal"),
    "since": _filter(
        "WHEN",
        "Only tasks that finished or died since this age, such as 1h, or timestamp. For an "
        "unfinished task, the enqueue time counts.",
        "--since",
    ),
    "until": _filter("WHEN", "Like --since, but the latest time.", "--until"),
    "error_contains": _filter("TEXT", "Only tasks whose latest error contains this.", "--error"),
    "error_group": _filter(
        "GROUP",
        "Only tasks whose latest error is in this group of `raftq errors`.",
        "--error-group",
    ),
    "text": _filter(
        "WORDS",
        "Only tasks with all of these words, whole numbers or parameters such as order=17.",
        "--text",
    ),
    "priority": _filter(
        "N", "Only this priority.", "--priority", kind=list[int], min=0, max=limits.PRIORITY_MAX
    ),
    **{
        f"{kind}_key": _filter("KEY", f"Only tasks with this {kind} key.", f"--{kind}-key")
        for kind in ("unique", "order", "limit", "fair")
    },
    # These are released. Unlike --since and --until, they bound the enqueue time of every task.
    "enqueued_after": _filter("WHEN", "", "--after", hidden=True),
    "enqueued_before": _filter("WHEN", "", "--before", hidden=True),
}
"""The option for each keyword of `FilterKeywords`.

All are lists, because Typer would otherwise drop the earlier values of an option silently.
"""
_SHORTENED: Final = {
    "error_contains": "error",
    "enqueued_after": "after",
    "enqueued_before": "before",
}
_NEVER_REPEATED: Final = ("signal", "text")
"""For the other options, released versions let a later value override an earlier one."""
_TIMES: Final = ("since", "until", "enqueued_after", "enqueued_before")


def _keywords(**values: Any) -> FilterKeywords:
    given: dict[str, Any] = {
        name: typed if name == "states" else _last_value(name, typed)
        for name, typed in values.items()
        if typed
    }
    if "text" in given and not given["text"].strip():
        output.abort("--text is empty, so it would match every task")
    # An age is resolved once, so that a bulk action and its preview have the same bounds.
    given |= {name: read_past(given[name]) for name in _TIMES if name in given}
    return cast(FilterKeywords, given)


def _last_value(keyword: str, values: list[object]) -> object:
    """Return an option's last value. Differing values cause a warning or, for some, an error."""
    if len(set(values)) > 1:
        name = _SHORTENED.get(keyword, keyword).replace("_", "-")
        problem = f"--{name} is given {len(values)} times"
        if keyword in _NEVER_REPEATED:  # Released versions allow repeating the other options.
            output.abort(f"{problem}; give it once", "run the command once for each value")
        output.notify(f"{problem}; only the last value applies")
    return values[-1]


_PARAMETERS: Final = [
    Parameter(name, Parameter.POSITIONAL_OR_KEYWORD, default=None, annotation=annotation)
    for name, annotation in _OPTIONS.items()
]
_WITHOUT_QUEUE: Final = [parameter for parameter in _PARAMETERS if parameter.name != "queue"]
Filters = Annotated[FilterKeywords, OptionSet(_PARAMETERS, _keywords)]
"""Adds the filter options to a command, which receives those that are given."""
InQueueFilters = Annotated[FilterKeywords, OptionSet(_WITHOUT_QUEUE, _keywords)]
