"""Moves the pending ticks of schedules when the cluster's wall time is set back."""

from contextlib import suppress

from raftq.core.machine import Machine
from raftq.protocol.commands import SetTimeBack
from raftq.protocol.errors import InvalidRequest
from raftq.server.schedules.ticks import ticks_of


def time_back_command(machine: Machine, to_ms: int) -> SetTimeBack:
    """Return the command that resumes every schedule at its first tick after `to_ms`.

    If that tick is the one that ran last, while the clock was ahead, it does not run again.
    """
    ticks: list[tuple[str, int]] = []
    for row in machine.schedules.rows():
        # The id of a tick's task starts with the tick's timestamp.
        ran_at_ms = int.from_bytes((row.last_task or b"")[:6])
        # This node lacks the time zone, which it logs when the schedule is due.
        with suppress(InvalidRequest):
            coming = ticks_of(row.schedule, row.next_at_ms).after(to_ms)
            next_at_ms = next((tick for tick in coming if tick != ran_at_ms), 0)
            if 0 < next_at_ms < row.next_at_ms:
                ticks.append((row.name, next_at_ms))
    return SetTimeBack(to_ms, ticks)
