"""Mutations of resuming, durable steps, signals, debouncing and batches."""

from typing import Final

from msgspec.structs import replace

from raftq.app.execution.bisection import Bisection
from raftq.core.commands import child_outcomes, control, debounce, lease, steps, task_end, waits
from raftq.core.commands.enqueue import enqueue_parts
from raftq.core.snapshots import chunks, dump
from raftq.core.state.table import Table
from raftq.core.tasks.durable import Durable
from raftq.core.tasks.task import LEASED, Debounce, TaskRecord
from raftq.protocol.commands import Checkpoint, Signal, WorkerLease
from raftq.protocol.replies import Done
from raftq.protocol.steps import Recorded
from raftq.selftest.patching import Patch, original
from raftq.selftest.simulation.mutations.mutation import (
    Inside,
    Mutation,
    around,
    replaces,
    returning,
)
from raftq.selftest.simulation.mutations.task_model import without_order_keys
from raftq.worker.loop import batch_runner

_RESUMING: Final = ("resuming",)
_STEPS: Final = ("durable-steps",)
_DEBOUNCE: Final = ("debounce",)


@around(steps, "checkpoint")
def _children_again(checkpoint: Inside, table: Table, command: Checkpoint) -> object:
    reply: object = checkpoint(table, command)
    if isinstance(reply, Recorded) and not reply.is_new:
        enqueue_parts(table, command.follow_ups)
    return reply


def _unfenced() -> list[Patch]:
    checkpoint: Inside = original(steps, "checkpoint")
    granted: Inside = original(lease, "_granted")
    ids: dict[int, bytes] = {}

    def noted(task: TaskRecord, lease_ms: int) -> object:
        ids[task.token] = task.id
        return granted(task, lease_ms)

    def with_newest_token(table: Table, command: Checkpoint) -> object:
        task = table.tasks.get_by_id(ids[command.token])
        return checkpoint(table, replace(command, token=task.token) if task else command)

    return [(lease, "_granted", noted), (steps, "checkpoint", with_newest_token)]


@around(waits, "signal")
def _early_signals_dropped(signal: Inside, table: Table, command: Signal) -> object:
    task = table.tasks.get_by_id(command.id)
    is_awaited = task and task.durable and task.durable.wait and task.durable.wait.signals
    return signal(table, command) if is_awaited else Done(True, table.index)


@around(waits, "_end_wait_if_satisfied")
def _timeout_stays(end_wait: Inside, table: Table, task: TaskRecord, durable: Durable) -> None:
    wait = durable.wait
    end_wait(table, task, durable)
    durable.wait = wait


@around(debounce, "start")
def _no_deadline(start: Inside, table: Table, task: TaskRecord, _: Debounce) -> None:
    start(table, task, Debounce(0))


@around(debounce, "start")
def _dropped_during_a_run(
    start: Inside, table: Table, task: TaskRecord, debounced: Debounce
) -> None:
    start(table, task, debounced)
    assert task.extras is not None
    holder = table.order_keys.holder(task.extras.options.order_key or "")
    if holder and table.tasks.objects[holder].state is LEASED:
        task_end.cancel(table, task)


@around(batch_runner, "decode_outcomes")
def _outcomes_reversed(decode: Inside, result: bytes | None) -> object:
    return decode(result)[::-1]


@replaces(Bisection, "failed")
def _never_split(_: object, part: list[object], _error_type: str) -> object:
    return part, list[object]()


MUTATIONS: Final[dict[str, Mutation]] = {
    "resume": Mutation(
        "a death cancels descendants permanently",
        lambda: returning(task_end, "may_resume", False),
        _RESUMING,
    ),
    "resume-join": Mutation(
        "a join resumes while another of its parents is dead",
        lambda: returning(task_end, "has_failed_parent", False),
        _RESUMING,
    ),
    "resume-released": Mutation(
        "a task that a failure released does not wait for its retried parent",
        lambda: returning(task_end, "must_wait_again", False),
        _RESUMING,
    ),
    "resume-cancelled": Mutation(
        "a task that a person has cancelled resumes",
        lambda: returning(control, "is_resumable", False),
        _RESUMING,
    ),
    "step-once": Mutation(
        "a step is recorded again", lambda: returning(Durable, "step", None), _STEPS
    ),
    "step-children": Mutation("a repeated step starts children again", _children_again, _STEPS),
    "step-fencing": Mutation("a worker records a step without its lease", _unfenced, _STEPS),
    "steps-dump": Mutation(
        "snapshots leave steps out",
        lambda: returning(dump, "DurableChunk", chunks.DurableChunk([])),
        _STEPS,
    ),
    "steps-routing": Mutation(
        "a worker without steps gets a task that has some",
        lambda: returning(lease, "_pass_over", False),
        _STEPS,
    ),
    "failures-routing": Mutation(
        "a worker without failures gets a task that has one",
        lambda: [(lease, "ReplayLease", WorkerLease)],
        _STEPS,
    ),
    "failures-lost": Mutation(
        "a confirmed failure is not stored",
        lambda: returning(Durable, "set_failure", None),
        _STEPS,
    ),
    "join-fixed": Mutation(
        "an outcome changes after a join has read it",
        lambda: returning(child_outcomes, "mark_read", None),
        _STEPS,
    ),
    "early-signal": Mutation("a signal before its wait is lost", _early_signals_dropped, _STEPS),
    "wait-once": Mutation("a wait times out after its signal", _timeout_stays, _STEPS),
    "debounce-max": Mutation("each debounced call starts a new maximum", _no_deadline, _DEBOUNCE),
    "debounce-running": Mutation(
        "a debounced call during a run is dropped", _dropped_during_a_run, _DEBOUNCE
    ),
    "debounce-retry": Mutation(
        "a dead debounced call is retried after a newer one",
        lambda: returning(debounce, "newer_call", None),
        _DEBOUNCE,
    ),
    "debounce-overlap": Mutation("runs of a debounce key overlap", without_order_keys, _DEBOUNCE),
    "batch-outcomes": Mutation("items get each other's outcomes", _outcomes_reversed, ("batches",)),
    "batch-split": Mutation("one bad item fails its whole batch", _never_split, ("batches",)),
}
