"""Decides which calls give attempts their outcomes. Batches are bisected as on a worker."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeAlias, cast

from raftq.app.errors import RunFailed
from raftq.app.errors.remote_error import RemoteError
from raftq.app.execution.bisection import Bisection
from raftq.app.execution.run import Run
from raftq.app.serialization import envelope
from raftq.app.tasks.batch import BatchCall, BatchTask, LeasedItem, decode_outcomes
from raftq.app.tasks.task import Invocation
from raftq.app.testing.attempt import InlineAttempt
from raftq.app.testing.call import InlineCall

NewCall: TypeAlias = Callable[[Sequence[Run], Invocation], InlineCall]


def calls_of(attempts: Sequence[InlineAttempt], new_call: NewCall) -> Iterator[InlineCall]:
    """Yield what to run so that every attempt gets an outcome. Run each before taking the next."""
    batches: dict[tuple[object, int | None], list[InlineAttempt]] = {}
    for attempt in attempts:
        if attempt.has_ended:
            continue
        if isinstance(attempt.task, BatchTask):
            key = attempt.invocation.task, attempt.invocation.timeout_ms
            batches.setdefault(key, []).append(attempt)
            continue
        call = new_call([attempt.run], attempt.invocation)
        if attempt.dies_after_step:
            call.context._journal.recorder.die_after_step()
        yield call
        attempt.end(call.result, call.error, call.ending)
    for batch in batches.values():
        yield from _batch_calls(batch, new_call)


def _batch_calls(batch: list[InlineAttempt], new_call: NewCall) -> Iterator[InlineCall]:
    task = cast("BatchTask[Any, Any]", batch[0].task)
    search = Bisection(batch)
    for part in search:
        runs = [attempt.run for attempt in part]
        items = BatchCall(
            task,
            [LeasedItem(run.payload, run.task_id, run.attempt, run.token) for run in runs],
            [task._read(envelope.unpack(run.payload), run.queue) for run in runs],
        )
        call = new_call(runs, items.invocation())
        yield call
        if not isinstance(failure := call.ending, RunFailed):
            search.succeeded()
            for position, outcome in enumerate(decode_outcomes(call.result)):
                part[position].end(outcome.result, items.errors.get(position), outcome.failure())
            continue
        culprits, abandoned = search.failed(part, RemoteError.parse(failure.text).type)
        for attempt in culprits:
            own = RunFailed(failure.text, failure.delay_ms, failure.is_final)
            attempt.end(None, call.error, own)
        for attempt in abandoned:
            attempt.end(None, call.error, RunFailed(failure.text))
