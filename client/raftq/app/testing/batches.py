"""Runs the items of a batch task in a test, with the same bisection as a worker."""

from collections.abc import Iterator, Sequence
from typing import Any, cast

from raftq.app.errors.remote_error import RemoteError
from raftq.app.execution.bisection import Bisection
from raftq.app.serialization import envelope
from raftq.app.tasks.batch import BatchCall, BatchTask, LeasedItem, decode_outcomes
from raftq.app.testing.attempt import InlineAttempt
from raftq.app.testing.memory_access import AppUnderTest


def calls_of(app: AppUnderTest, attempts: Sequence[InlineAttempt]) -> Iterator[InlineAttempt]:
    """Yield what to run so that every attempt gets an outcome. Run each before taking the next."""
    batches: dict[tuple[object, int | None], list[InlineAttempt]] = {}
    for each in attempts:
        if isinstance(each.task, BatchTask):
            batches.setdefault((each.invocation.task, each.invocation.timeout_ms), []).append(each)
        else:
            yield each
    for batch in batches.values():
        yield from _batch_calls(app, batch)


def _batch_calls(app: AppUnderTest, batch: list[InlineAttempt]) -> Iterator[InlineAttempt]:
    task = cast("BatchTask[Any, Any]", batch[0].task)
    search = Bisection(batch)
    for part in search:
        leases = [each.lease for each in part]
        items = [LeasedItem(x.payload, x.task_id, x.attempt, x.token) for x in leases]
        call = BatchCall(task, items, [task.read(envelope.unpack(x.payload)) for x in leases])
        attempt = InlineAttempt(app, leases[0], call.invocation())
        yield attempt
        if attempt.error is None:
            search.succeeded()
            for position, outcome in enumerate(decode_outcomes(attempt.stored)):
                part[position].adopt(attempt, outcome.result, call.errors.get(position))
            continue
        remote = RemoteError.of(attempt.error).masked(call.secrets.text)
        culprits, abandoned = search.failed(part, remote.type)
        for each in culprits:
            each.adopt(attempt, None, attempt.error)
        for each in abandoned:
            each.adopt(attempt, None, attempt.error, may_be_final=False)
