"""Compares the history of tasks on each node's disk with what the clients did."""

from collections import Counter
from collections.abc import Iterator, Mapping

from raftq.core.machine import Machine
from raftq.protocol.commands import AckItem
from raftq.protocol.fields import TERMINAL_STATES, TaskState
from raftq.selftest.checks.timeline import TaskView, Timeline
from raftq.selftest.checks.violations import Violation
from raftq.selftest.observations import NodeHistory, RecordedOutcome


def check_histories(
    timeline: Timeline, machines: Mapping[str, Machine], histories: Mapping[str, NodeHistory]
) -> Iterator[Violation]:
    """Each node has every outcome exactly once, unless it reports a gap at that time."""
    for node, history in histories.items():
        recorded = {each.id: each for each in history.outcomes}
        counts = Counter(each.id for each in history.outcomes)
        for task in timeline.tasks.values():
            ack = task.accepted_ack()
            status = machines[node].task(task.id) if node in machines else None
            final = status if status is not None and status.state in TERMINAL_STATES else None
            operations = [] if ack is None else [ack.operation]
            outcome = recorded.get(task.id)
            if outcome is None:
                finished_at_ms = None if final is None else final.finished_at_ms
                if (ack or final) and not _is_in_gap(history, finished_at_ms):
                    text = f"{task.name} has finished, and {node} has neither a record nor a gap"
                    yield Violation("history-missing", text, operations)
            elif timeline.may_have_evicted:
                continue  # The id may have been used again.
            elif counts[task.id] > 1:
                text = f"{task.name} is in the history of {node} {counts[task.id]} times"
                yield Violation("history-twice", text, operations)
            elif not _is_explained(task, outcome) or (status and status.state != outcome.state):
                text = f"{node} records {task.name} as {outcome.state} with {outcome.result!r:.100}"
                yield Violation("history-wrong", text, operations)


def _is_in_gap(history: NodeHistory, at_ms: int | None) -> bool:
    return any(at_ms is None or each.from_ms <= at_ms <= each.until_ms for each in history.gaps)


def _is_explained(task: TaskView, outcome: RecordedOutcome) -> bool:
    """Return whether the acks of a task can have led to an outcome."""
    accepted = task.accepted_ack()
    if outcome.state != TaskState.DONE:
        return accepted is None
    acks = [x.item for x in task.possible_acks() if accepted is None or x.token == accepted.token]
    return any(isinstance(each, AckItem) and each.result == outcome.result for each in acks)
