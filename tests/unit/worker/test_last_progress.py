"""The last progress of an attempt is recorded before its lease ends."""

import asyncio

import pytest
from tests.unit.worker.fake_queue import scene, until

from raftq.app.execution.outcomes import RequeueTask
from raftq.protocol.commands import Ack, Extend, Fail, Requeue
from raftq.protocol.errors import InvalidRequest


def sent(now):
    """Return the progress values and the types of the outcomes, in the order of their arrival."""
    return [
        item.progress if isinstance(call, Extend) else type(call)
        for call in now.cluster.calls
        if isinstance(call, Ack | Extend | Fail | Requeue)
        for item in call.items
    ]


def hold_back_extensions(now):
    """Answer extensions only once the returned event is set."""
    answers = asyncio.Event()

    async def answer_later(received):
        await answers.wait()
        return now.queue(received)

    def respond(received):
        is_extension = isinstance(received.call, Extend)
        return answer_later(received) if is_extension else now.queue(received)

    now.cluster["n1"].fallback = respond
    return answers


@pytest.mark.parametrize(
    ("error", "outcome"), [(None, Ack), (ValueError(), Fail), (RequeueTask("later"), Requeue)]
)
def test_the_last_progress_follows_earlier_progress_and_precedes_the_outcome(error, outcome):
    may_finish, has_finished = asyncio.Event(), asyncio.Event()

    async def handler(run):
        run.tell(b"first")
        await may_finish.wait()
        run.tell(b"last")
        has_finished.set()
        if error:
            raise error

    async def body(now):
        answers = hold_back_extensions(now)
        await until(lambda: sent(now))
        may_finish.set()
        await has_finished.wait()
        await asyncio.sleep(0.05)
        assert sent(now) == [b"first"], "a retry of that request could overwrite a newer value"
        answers.set()
        await until(lambda: outcome in sent(now))
        assert sent(now) == [b"first", b"last", outcome]

    scene(body, handler, [b"a"])


def test_a_stopping_worker_records_progress_before_it_requeues():
    async def handler(run):
        run.tell(b"first")
        try:
            await asyncio.Event().wait()
        finally:
            run.tell(b"last")

    async def body(now):
        await until(lambda: sent(now))
        await now.stop()
        assert sent(now) == [b"first", b"last", Requeue]

    scene(body, handler, [b"a"], drain_timeout=0)


def test_a_task_without_progress_does_not_wait_for_the_progress_of_another():
    async def handler(run):
        if run.payload == b"reports":
            run.tell(b"last")

    async def body(now):
        answers = hold_back_extensions(now)
        await until(lambda: now.queue.done and b"last" in sent(now))
        assert list(now.queue.done) == [b"silent"]
        answers.set()
        await until(lambda: len(now.queue.done) == 2)
        assert sent(now).count(b"last") == 1 and None not in sent(now)

    scene(body, handler, [b"reports", b"silent"])


def test_rejected_progress_does_not_cost_the_outcome():
    async def handler(run):
        run.tell(b"last")

    async def body(now):
        def respond(received):
            is_extension = isinstance(received.call, Extend)
            return InvalidRequest("too large") if is_extension else now.queue(received)

        now.cluster["n1"].fallback = respond
        await until(lambda: now.queue.done)

    scene(body, handler, [b"a"])
