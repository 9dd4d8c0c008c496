"""The keywords that select tasks for listings and bulk actions."""

from collections.abc import Iterable, Sequence
from typing import Any, TypeAlias, TypedDict

from raftq.client.arguments.error_messages import reject_unknown_options
from raftq.client.arguments.times import Moment, timestamp_ms
from raftq.protocol.fields import TaskState
from raftq.protocol.options import TaskFilter
from raftq.protocol.vocabulary import states_of

StateName: TypeAlias = TaskState | str
"""A state, its case-insensitive name, or several names separated by commas."""


class FilterKeywords(TypedDict, total=False):
    """Criteria that select tasks. A task must match all that are given."""

    queue: str
    name: str
    """The task's name. In an App, it is the name of the function."""
    states: StateName | Sequence[StateName]
    unique_key: str
    order_key: str
    limit_key: str
    fair_key: str
    priority: int
    enqueued_before: Moment
    enqueued_after: Moment
    error_contains: str
    """A substring of the most recent error."""


def task_filter(keywords: FilterKeywords) -> TaskFilter:
    reject_unknown_options(keywords, FilterKeywords.__annotations__, "a filter of tasks")
    fields: dict[str, Any] = {}
    for keyword, value in keywords.items():
        if keyword in ("enqueued_before", "enqueued_after"):
            fields[f"{keyword}_ms"] = timestamp_ms(value)  # type: ignore[arg-type]
        else:
            fields[keyword] = value
    if "states" in fields:
        fields["states"] = task_states(fields["states"])
    return TaskFilter(**fields)


def task_states(states: StateName | Iterable[StateName]) -> list[TaskState]:
    is_one = isinstance(states, str) or not hasattr(states, "__iter__")
    return states_of([states] if is_one else states)
