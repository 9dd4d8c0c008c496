"""Answers the retry of a request that already succeeded, while the leader rejects new work.

A rejection means that nothing happened. That would be false for such a retry, so the leader looks
for the first response before it returns any rejection. The applied state contains only committed
entries, so a response that is found there is valid without another log entry.
"""

import asyncio

from msgspec import structs

from raftq.consensus.contract import Replica
from raftq.protocol.errors import NoLeader, NotLeader, OutcomeUnknown, RaftqError
from raftq.protocol.idempotency import IdempotencyKey, plain_key
from raftq.protocol.replies import Rejected, Reply
from raftq.protocol.wire import codec
from raftq.server.admission.checks import ClientCommand, response_if_stored


def answer_retry(
    replica: Replica,
    command: ClientCommand,
    deadline: float,
    idempotency_key: IdempotencyKey | None,
    rejection: RaftqError,
) -> asyncio.Future[Reply]:
    """Return the first response of a rejected command, or raise the rejection if there is none."""
    if isinstance(rejection, NotLeader | NoLeader):
        raise rejection
    idempotency_key = plain_key(idempotency_key)

    async def answer_after_barrier() -> Reply:
        # A new or deposed leader may not have applied the entry of the first request.
        await replica.read_barrier(deadline)
        return _first_response(replica, command, idempotency_key, rejection)

    loop = asyncio.get_running_loop()
    if idempotency_key is not None and idempotency_key.is_caller_key:
        return loop.create_task(answer_after_barrier())
    # A raftq client knows that it is retrying: it reports an unknown outcome and tries again.
    answered: asyncio.Future[Reply] = loop.create_future()
    answered.set_result(_first_response(replica, command, idempotency_key, rejection))
    return answered


def _first_response(
    replica: Replica,
    command: ClientCommand,
    idempotency_key: IdempotencyKey | None,
    rejection: RaftqError,
) -> Reply:
    machine = replica.machine
    if idempotency_key is not None:
        if (stored := machine.stored_responses.recall(idempotency_key.id)) is not None:
            response = codec.decode_answer(stored)
            if isinstance(response, Rejected):
                raise response.error()
            return response
        if idempotency_key.id in machine.stored_responses.used_keys:
            raise OutcomeUnknown("this idempotency key was used, and its response was evicted")
    if (existing := response_if_stored(command, machine)) is not None:
        return structs.replace(existing, index=replica.applied_index)
    raise rejection
