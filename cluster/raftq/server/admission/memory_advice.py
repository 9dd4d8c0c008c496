"""Describes what holds a node's memory, and how to free it.

Tokens for only some queues can read these texts, so they name no queue.
"""

from typing import Final, NamedTuple

from raftq.core.machine import Machine
from raftq.core.queries.memory import MemoryHolder
from raftq.protocol import limits

_NAMED_MAX: Final = 3
_NAMED_FROM_BYTES: Final = limits.WORKING_ROOM_BYTES // 8
_TEXTS: Final = {
    MemoryHolder.DEAD_TASKS: (
        "{:,} dead tasks",
        "retry the dead tasks with `raftq task retry --queue NAME`, or discard them with "
        "`raftq task cancel --state dead --queue NAME`",
    ),
    MemoryHolder.RETRYING_TASKS: (
        "{:,} retrying tasks",
        "fix what `raftq errors` shows, or give up the retries with "
        "`raftq task cancel --state retrying --queue NAME`",
    ),
    MemoryHolder.STEPS: (
        "the steps, signals and feeds of unfinished tasks, of which {:,} are waiting",
        "send the awaited signals, or give up the waiting tasks with "
        "`raftq task cancel --state waiting --queue NAME`",
    ),
    MemoryHolder.OUTCOMES: (
        "the outcomes of {:,} finished tasks",
        "outcomes leave when a history holds them or their TTL ends, so keep a history, or shorten "
        "the TTL of further ones with `raftq queue set NAME --result-ttl 1m`; those that a later "
        "task of a workflow needs stay until a worker has run that task",
    ),
    MemoryHolder.VALUES: (
        "{:,} stored values",
        "the results of bridges leave when a history holds them, those of a chord's members when "
        "it ends, and other values when their TTL ends",
    ),
    MemoryHolder.TOMBSTONES: (
        "the ids of {:,} finished tasks",
        f"the ids leave within {limits.TOMBSTONE_MS // limits.MINUTE_MS} minutes",
    ),
    MemoryHolder.BACKLOG: (
        "a backlog of {:,} tasks",
        "let workers process the backlog, or give it up with `raftq queue purge NAME`, which also "
        "cancels retrying and waiting tasks",
    ),
}
assert _TEXTS.keys() == set(MemoryHolder), "every holder needs a description and advice"


class MemoryAdvice(NamedTuple):
    holders: str
    advice: str


def memory_advice(machine: Machine) -> MemoryAdvice:
    """Name the largest holders of memory.

    The backlog comes last, because whatever else holds memory is what keeps it from draining.
    """
    holdings = machine.holdings()
    others = [holder for holder in holdings if holder is not MemoryHolder.BACKLOG]
    others.sort(key=lambda holder: -holdings[holder].size_bytes)
    named = [
        holder
        for holder in (*others[:_NAMED_MAX], MemoryHolder.BACKLOG)
        if holdings[holder].size_bytes >= _NAMED_FROM_BYTES
    ]
    if not named:
        return MemoryAdvice("little of its memory is held by tasks", "add memory")
    parts = [
        f"{_TEXTS[x][0].format(holdings[x].items)} ({holdings[x].size_bytes // limits.MIB} MiB)"
        for x in named
    ]
    advice = ["add memory", *[_TEXTS[holder][1] for holder in named]]
    return MemoryAdvice(
        f"its memory is held by {' and by '.join(parts)}",
        f"{'; '.join(advice)}; `raftq queue list` shows the queues",
    )
