"""The tasks that execute programs, and the signals that are sent to them."""

from dataclasses import dataclass

from tests.support.oracle import programs as p
from tests.support.oracle.execution import TAKEN_KEY, complete
from tests.support.oracle.history import CancelSent, ChildRan, Finished, RetriedByHand, Saw

import raftq

_OPTIONS = {"backoff": 0.05, "max_crashes": 1_000}


class Tasks:
    """Registers a task for each kind of program. `key` is the first argument of all of them.

    Args:
        start_run: Returns the `Execution` for a key.
        history_of: Returns the history for a key.
        executions: The ways in which workers run `def` tasks.
    """

    def __init__(self, app, start_run, history_of, executions=("thread",)):
        def parent(key: str, round_: int = 0, state: int = 0) -> int:
            return complete(start_run(key).main(key, round_, state))

        async def async_parent(key: str, round_: int = 0, state: int = 0) -> int:
            return await start_run(key).main(key, round_, state)

        def child(key: str, label: str, argument: int, fails: bool, round_: int = 0) -> int:
            task_id = str(raftq.current().task_id)
            history_of(key).add(ChildRan(0, label, argument, task_id, round_))
            if fails:
                raise raftq.DoNotRetry("the child fails")
            return p.mix(label)

        async def async_child(
            key: str, label: str, argument: int, fails: bool, round_: int = 0
        ) -> int:
            return child(key, label, argument, fails, round_)

        self._app = app
        self._executions = executions
        app.task(name="child", **_OPTIONS)(child)
        app.task(name="async_child", **_OPTIONS)(async_child)
        options = {**_OPTIONS, "max_attempts": p.MAX_ATTEMPTS}
        for kind in ("task", "durable") if hasattr(app, "durable") else ("task",):
            declare = getattr(app, kind)
            declare(name=f"async_{kind}", **options)(async_parent)
            for execution in executions:
                declare(name=f"{execution}_{kind}", execution=execution, **options)(parent)

    def enqueue(self, program, key):
        execution = self._executions[program.seed % len(self._executions)]
        kind = "durable" if program.is_strict else "task"
        return self._app.tasks[f"{'async' if program.is_async else execution}_{kind}"].enqueue(key)

    def child(self, program, options, *arguments):
        task = self._app.tasks["async_child" if program.is_async else "child"]
        return task.options(**options).s(*arguments)

    def take_unique_key(self):
        self._app.tasks["child"].options(unique_key=TAKEN_KEY, delay="1d").enqueue("", "", 0, False)


def retry_by_hand(job, history):
    """Correct the first malformed signal that kills a task, and return whether it runs again."""
    if any(isinstance(event, RetriedByHand | CancelSent) for event in history.events):
        return False
    endings = [event.value for event in history.events if isinstance(event, Finished)]
    if endings[-1:] != ["UnreadableResult"]:
        return False
    waits = [x for x in history.events if isinstance(x, Saw) and x.value == "UnreadableResult"]
    label = next(wait.label for wait in reversed(waits) if ".echo" not in wait.label)
    history.add(RetriedByHand(history.newest_run, label))
    job.signal(f"{label} {history.round}", 1)
    job._access.run(lambda client: client.retry(job.id))
    return True


@dataclass
class Signals:
    """Sends a task one signal of each name for each of its waits, and some in advance."""

    program: p.Program
    job: raftq.Job
    sent: int = 0

    def send(self, history):
        """Send the signals that are due, and return whether there were any."""
        rounds = max(len(history.signal_waits), 2 * self.program.has_early_signals)
        due = range(self.sent, rounds * len(p.SIGNALS))
        for number in due:
            self.job.signal(p.SIGNALS[number % len(p.SIGNALS)], number)
            self.sent += 1
        return bool(due)
