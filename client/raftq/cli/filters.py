"""The filter options, which are the same for every command that selects tasks."""

from collections.abc import Callable
from typing import Annotated, Any, Final, cast

from raftq.cli import output
from raftq.cli.options import option, with_options
from raftq.cli.times import read_past
from raftq.client import FilterKeywords
from raftq.protocol import limits
from raftq.protocol.history import ShownState

_STATES: Final = ", ".join(state for state in ShownState if state is not ShownState.FAILED)


def _filter(metavar: str, help: str, *names: str, **settings: Any) -> Any:
    return option(metavar, help, *names, rich_help_panel="Filters", **settings)


_OPTIONS: Final[dict[str, Any]] = {
    "queue": Annotated[
        list[str] | None, _filter("NAME", "Only tasks in this queue.", "--queue", "-q")
    ],
    "name": Annotated[list[str] | None, _filter("NAME", "Only tasks with this name.", "--name")],
    "states": Annotated[
        list[str] | None,
        _filter(
            "STATE",
            f"Only these states, separated by commas: {_STATES}. A search also accepts failed.",
            "--state",
            "-s",
        ),
    ],
    "signal": Annotated[
        list[str] | None,
        _filter("NAME", "Only tasks that are waiting for this signal.", "--signal"),
    ],
    "since": Annotated[
        list[str] | None,
        _filter(
            "WHEN",
            "Only tasks that finished or died since this age, such as 1h, or timestamp. For an "
            "unfinished task, the enqueue time counts.",
            "--since",
        ),
    ],
    "until": Annotated[
        list[str] | None, _filter("WHEN", "Like --since, but the latest time.", "--until")
    ],
    "error_contains": Annotated[
        list[str] | None, _filter("TEXT", "Only tasks whose latest error contains this.", "--error")
    ],
    "error_group": Annotated[
        list[str] | None,
        _filter(
            "GROUP",
            "Only tasks whose latest error is in this group of `raftq errors`.",
            "--error-group",
        ),
    ],
    "text": Annotated[
        list[str] | None,
        _filter(
            "WORDS",
            "Only tasks with all of these words, whole numbers or parameters such as order=17.",
            "--text",
        ),
    ],
    "priority": Annotated[
        list[int] | None,
        _filter("N", "Only this priority.", "--priority", min=0, max=limits.PRIORITY_MAX),
    ],
    **{
        f"{kind}_key": Annotated[
            list[str] | None, _filter("KEY", f"Only tasks with this {kind} key.", f"--{kind}-key")
        ]
        for kind in ("unique", "order", "limit", "fair")
    },
    # These are released. Unlike --since and --until, they bound the enqueue time of every task.
    "enqueued_after": Annotated[list[str] | None, _filter("WHEN", "", "--after", hidden=True)],
    "enqueued_before": Annotated[list[str] | None, _filter("WHEN", "", "--before", hidden=True)],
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


def with_filter_options(
    *, has_queue_argument: bool = False
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Add the filter options to a command, which receives those that are given as `where`."""
    options = {name: (annotation, None) for name, annotation in _OPTIONS.items()}
    if has_queue_argument:
        del options["queue"]
    return lambda command: with_options(command, "where", options, _keywords)


def _keywords(values: dict[str, Any]) -> FilterKeywords:
    given: dict[str, Any] = {
        name: typed if name == "states" else _only_value(name, typed)
        for name, typed in values.items()
        if typed
    }
    if "text" in given and not given["text"].strip():
        output.abort("--text is empty, so it would match every task")
    # An age is resolved once, so that a bulk action and its preview have the same bounds.
    with output.exit_on_error():
        given |= {name: read_past(given[name]) for name in _TIMES if name in given}
    return cast(FilterKeywords, given)


def _only_value(keyword: str, values: list[object]) -> object:
    if len(set(values)) > 1:
        name = _SHORTENED.get(keyword, keyword).replace("_", "-")
        problem = f"--{name} is given {len(values)} times"
        if keyword in _NEVER_REPEATED:
            output.abort(f"{problem}; give it once", "run the command once for each value")
        output.notify(f"{problem}; only the last value applies")
    return values[-1]
