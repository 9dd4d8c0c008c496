"""Draw the screen of `raftq top`: a summary line, the nodes and the queues."""

from collections.abc import Iterable, Mapping
from datetime import datetime
from typing import Final

from rich.console import Group, RenderableType
from rich.table import Column, Table
from rich.text import Text

from raftq.cli.output import safe, times
from raftq.cli.output.terminal import GAP, cut
from raftq.cli.top.sampling import NodeView, QueueView, TopView

_LINES_AROUND: Final = 8
"""The lines of the screen that are not node or queue rows."""
_QUEUES_MIN: Final = 3
_BEHIND_MUCH: Final = 10_000
"""In log entries. A follower in a busy cluster is always a few hundred behind."""
_STATES: Final = {"sched.": "scheduled", "retry": "retrying"}
"""The states of columns whose headings are abbreviated."""
_COLUMNS: Final = (
    "ready",
    "leased",
    "waiting",
    "sched.",
    "blocked",
    "retry",
    "dead",
    "in/s",
    "done/s",
    "oldest",
)
_DISPENSABLE: Final = ("blocked", "sched.", "leased", "waiting", "oldest", "retry", "dead")
"""The columns to omit on a narrow screen, in this order."""
_NAME_MIN: Final = 14


def draw(
    view: TopView, width: int, height: int | None, warning: str | None = None
) -> RenderableType:
    """Render a view. A `height` of None shows all queues. `warning` explains a stale view."""
    shown = view.queues
    silent = ", ".join(str(n) for n, part in view.groups.items() if isinstance(part, str))
    if silent and warning is None:
        warning = f"no answer from group {silent}: the totals are incomplete"
    if height is not None:
        available = height - len(view.groups or view.sample.nodes) - _LINES_AROUND
        shown = shown[: max(available, _QUEUES_MIN)]
    parts: list[RenderableType] = [_header(view)]
    if warning is not None:
        parts.append(Text(warning, "bold red", no_wrap=True, overflow="ellipsis"))
    members = _groups(view) if view.groups else _nodes(view.sample.nodes)
    parts += [Text(), members, Text(), _queues(view, shown, width)]
    hidden = len(view.queues) - len(shown)
    if hidden:
        parts.append(Text(f"and {hidden:,} less busy queues", "dim"))
    return Group(*parts)


def _header(view: TopView) -> Text:
    sample = view.sample
    text = Text(no_wrap=True, overflow="ellipsis")
    text.append("raftq ", "bold")
    text.append(f"{safe(sample.cluster_id)[:8]}  ")
    if sample.leader is None:
        text.append("no leader", "bold red")
    else:
        text.append(f"leader {sample.leader}")
    text.append(f"  term {sample.term}  index {sample.commit_index:,}  ")
    text.append(f"depth {number(view.total.depth)}  ")
    text.append(datetime.fromtimestamp(sample.at_ms / 1_000).strftime("%H:%M:%S"), "dim")
    return text


def _nodes(nodes: list[NodeView]) -> Table:
    table = _table(("node", "role"), ("applied", "behind"))
    for node in nodes:
        role = node.role if node.is_voter else f"{node.role}, learner"
        if node.applied_index is None:
            table.add_row(node.id, Text(f"{role}, no answer", "bold red"), "", "")
            continue
        behind = node.behind or 0
        table.add_row(
            node.id,
            Text(role, "bold" if node.role == "leader" else ""),
            f"{node.applied_index:,}",
            Text(f"{behind:,}", "yellow" if behind > _BEHIND_MUCH else ""),
        )
    return table


def _groups(view: TopView) -> Table:
    """Return a row for each group, since the nodes of many groups would fill the screen."""
    table = _table(("group", "leader"), ("nodes", "behind", "depth", "in/s", "done/s"))
    for group, part in view.groups.items():
        if isinstance(part, str):
            table.add_row(str(group), Text("no answer", "bold red"))
            continue
        nodes = part.sample.nodes
        lags = [node.behind for node in nodes if node.behind is not None]
        behind = max(lags, default=0)
        table.add_row(
            str(group),
            part.sample.leader or Text("no leader", "bold red"),
            Text(f"{len(lags)}/{len(nodes)}", "bold red" if len(lags) < len(nodes) else ""),
            Text(f"{behind:,}", "yellow" if behind > _BEHIND_MUCH else ""),
            number(part.total.depth),
            rate(part.total.enqueued_per_second),
            rate(part.total.done_per_second),
        )
    return table


def _queues(view: TopView, shown: list[QueueView], width: int) -> Table:
    """Return the queue table. A narrow screen omits columns and truncates names."""
    columns = {name: _cells(name, view, shown) for name in _COLUMNS}
    if not view.total.count("retrying"):
        del columns["retry"]
    if not view.total.count("waiting"):
        del columns["waiting"]
    for name in _DISPENSABLE:
        if _name_width(columns, width) >= _NAME_MIN:
            break
        columns.pop(name, None)
    available = max(_name_width(columns, width), _NAME_MIN)
    table = _table(("queue",), columns, no_wrap=True)
    table.add_row(
        f"all {len(view.queues):,}", *(values[0] for values in columns.values()), style="bold"
    )
    for at, queue in enumerate(shown, 1):
        cells = {name: Text(values[at]) for name, values in columns.items()}
        if queue.retrying and "retry" in cells:
            cells["retry"].stylize("yellow")
        if queue.count("dead") and "dead" in cells:
            cells["dead"].stylize("red")
        table.add_row(_name(queue, available), *cells.values())
    return table


def _cells(column: str, view: TopView, shown: list[QueueView]) -> list[str]:
    """Return the cells of a column: the total, followed by each queue."""
    rows = [view.total, *shown]
    if column == "in/s":
        return [rate(row.enqueued_per_second) for row in rows]
    if column == "done/s":
        return [rate(row.done_per_second) for row in rows]
    if column == "oldest":
        ages_ms = [max(row.oldest_ready_ms or 0, row.oldest_parked_ms) for row in rows]
        return [times.span(age_ms) if age_ms else "" for age_ms in ages_ms]
    return [number(row.count(_STATES.get(column, column))) for row in rows]


def _name_width(columns: Mapping[str, list[str]], width: int) -> int:
    taken = sum(max(len(cell) for cell in (name, *cells)) for name, cells in columns.items())
    return width - taken - len(GAP) * len(columns)


def _name(queue: QueueView, available: int) -> Text:
    suffix = " paused" if queue.is_paused else ""
    name = cut(safe(queue.name), available - len(suffix))
    return Text.assemble(name, (suffix, "yellow"))


def _table(left: Iterable[str], right: Iterable[str], *, no_wrap: bool = False) -> Table:
    """Return an empty table with left-aligned columns, followed by right-aligned ones."""
    columns = [Column(name, no_wrap=no_wrap) for name in left]
    columns += [Column(name, justify="right", no_wrap=no_wrap) for name in right]
    padding = (0, len(GAP), 0, 0)
    return Table(*columns, box=None, pad_edge=False, padding=padding, header_style="dim")


def number(count: int) -> str:
    """Return a count in at most seven characters: `99,999`, `123k`, `4.57M`."""
    if count < 100_000:
        return f"{count:,}"
    if count < 1_000_000:
        return f"{count // 1_000}k"
    return f"{count / 1_000_000:.2f}M" if count < 100_000_000 else f"{count // 1_000_000}M"


def rate(per_second: float) -> str:
    if per_second == 0:
        return "0"
    return f"{per_second:.1f}" if per_second < 100 else number(round(per_second))
