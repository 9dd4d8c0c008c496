"""An operator's request to run the failed steps of a dead durable task again.

A repair is the signal `REPAIR_SIGNAL`, followed by an ordinary retry. The worker that receives the
task decides whether it is safe; see `app/durable/repair`.
"""

from hashlib import blake2b
from typing import Final

import msgspec
from msgspec import Struct

from raftq.protocol.errors import Conflict
from raftq.protocol.fields import TaskId, TaskState, UuidOf
from raftq.protocol.replies import TaskStatus
from raftq.protocol.steps import INTERNAL_PREFIX, FailedStep, RecordedStep, StepList

NOT_REPAIRED: Final = "the task was not repaired, and no step has run"
"""Starts the error of a rejected repair."""


class RepairPlan(Struct, frozen=True):
    """What to check before a dead durable task is repaired.

    Do not repair it if a failed or a later step has undone or replaced the failed work.
    """

    id: TaskId
    failed: list[str]
    """The failed steps. Those run again whose failures ended the task or one of its branches."""
    later: list[str]
    """The steps and waits that succeeded after the first failure. They do not run again."""
    confirmation: str
    """Identifies the task's last attempt and its records, which must not change."""

    uuid = UuidOf("id")


def plan_repair(task: TaskStatus, records: StepList) -> RepairPlan:
    """Return the plan for a task, or raise Conflict if it cannot be repaired."""
    state, retry = str(task.state), f"`raftq task retry {task.uuid}`"
    if task.state is not TaskState.DEAD:
        raise Conflict(f"the task is {state}; only a dead task can be repaired", state=state)
    succeeded = {step.name for step in records.steps}
    failures = [x for x in records.failures if _is_public(x) and x.name not in succeeded]
    first = min([failure.position for failure in failures if failure.is_replayed], default=None)
    if first is None:
        text = (
            f"the task has no recorded failure of a step to repair; {retry} keeps its successful "
            "steps, and also the outcome of each wait that another step has followed"
        )
        raise Conflict(text, state=state)
    if task.crashes:
        text = (
            "an attempt of the task has crashed, possibly in a step that undoes work: run "
            f"{retry} first, which keeps its successful steps"
        )
        raise Conflict(text, state=state)
    in_order = sorted(records.steps, key=lambda step: step.position)
    return RepairPlan(
        task.id,
        failed=list(dict.fromkeys(failure.name for failure in failures)),
        later=[step.name for step in in_order if step.position > first and _is_public(step)],
        confirmation=f"{task.token}-{_fingerprint(records)}",
    )


def signal_value(current: RepairPlan, confirmation: str) -> bytes:
    """Return the value of the repair signal, or raise Conflict if the confirmed plan is stale."""
    if confirmation != current.confirmation:
        raise Conflict("the task has run since its repair was planned; check its steps again")
    return msgspec.msgpack.encode(confirmation)


def is_request_for(value: bytes, records: StepList) -> bool:
    """Return whether the value of a repair signal confirms exactly these records."""
    return value.endswith(_fingerprint(records).encode())


def _fingerprint(records: StepList) -> str:
    steps = [step.position for step in records.steps]
    failures = [(x.position, x.is_replayed) for x in records.failures if _is_public(x)]
    encoded = msgspec.msgpack.encode([records.id, records.restarts, steps, failures])
    return blake2b(encoded, digest_size=8).hexdigest()


def _is_public(record: RecordedStep | FailedStep) -> bool:
    return not record.name.startswith(INTERNAL_PREFIX)
