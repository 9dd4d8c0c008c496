"""Chooses the tasks of a bulk action whose filter the state machine cannot evaluate."""

from msgspec import structs

from raftq.core.machine import Machine
from raftq.core.tasks.task import is_resumable
from raftq.protocol.commands import SWEPT_STATES, ChosenSweep, GroupSweep, Sweep
from raftq.server.history.in_memory import text_test


def choose_tasks(machine: Machine, command: Sweep) -> ChosenSweep:
    """Return the command for one page of a bulk action. This runs as a `LongReads` job.

    The command contains the cursor of the next page, so that a retry receives the cursor of the
    page that was applied, although it would choose other tasks by then.
    """
    until, states = command.until or machine.last_sequence, SWEPT_STATES[command.action]
    search = machine.oldest(
        command.filter, command.after, until, text_test(machine, command.filter)
    )
    sequences: list[int] = []
    for task in search:
        if task.state in states or is_resumable(task):
            sequences.append(task.sequence)
            if len(sequences) == command.tasks_max:
                break
    is_full = len(sequences) == command.tasks_max
    return ChosenSweep(
        command.action,
        structs.replace(command.filter, text=None, error_group=None),
        *(command.after, command.until, command.tasks_max, command.to_queue),
        sequences=sequences,
        next_after=sequences[-1] if is_full else search.next_after,
        next_until=until,
        is_group_sweep=isinstance(command, GroupSweep),
    )
