"""The indexes of debounced calls. They are derived from the tasks."""

from raftq.core.tasks.task import DEAD, TaskRecord
from raftq.protocol.fields import FINISHED_STATES


class DebouncedCalls:
    """Sequence numbers of debounced calls. The keys are their order keys."""

    def __init__(self) -> None:
        self.unfinished: dict[str, set[int]] = {}
        self.dead: dict[str, set[int]] = {}
        """The dead calls after which no newer call has started."""
        self.by_line_number: dict[int, int] = {}
        """The unfinished calls that have inherited a line number."""

    def update(self, task: TaskRecord) -> None:
        """Index a call again after it was created, finished, retried or outdated."""
        extras = task.extras
        assert extras is not None and extras.options.order_key is not None
        key, is_unfinished = extras.options.order_key, task.state not in FINISHED_STATES
        is_current = task.state is DEAD and extras.outdated_by is None
        for index, is_member in ((self.unfinished, is_unfinished), (self.dead, is_current)):
            if is_member:
                index.setdefault(key, set()).add(task.sequence)
            elif key in index:
                index[key].discard(task.sequence)
                if not index[key]:
                    del index[key]
        if extras.line_number and is_unfinished:
            self.by_line_number[extras.line_number] = task.sequence
        elif self.by_line_number.get(extras.line_number) == task.sequence:
            del self.by_line_number[extras.line_number]
