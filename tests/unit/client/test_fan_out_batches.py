"""A fan-out that a full node rejects holds up no outcome that could free its memory."""

import asyncio
from unittest.mock import Mock

from tests.support.asyncs import in_virtual_time
from tests.support.state_machine.machines import task_id

from raftq.client.consuming.leases import Settlements
from raftq.protocol import limits
from raftq.protocol.commands import AckItem, EnqueuePart
from raftq.protocol.errors import RateLimited
from raftq.protocol.options import NewTask
from raftq.protocol.replies import ACKED


def ack(token, follow_ups):
    tasks = [NewTask(task_id(1), b"")] * follow_ups
    return AckItem(token, None, [EnqueuePart("q", tasks)] if tasks else [])


class Node:
    def __init__(self):
        self.rejected_tokens, self.batches = set(), []
        self.settlements = Settlements(self, on_settled=Mock(), on_error=Mock())

    async def ack_many(self, items):
        tokens = [item.token for item in items]
        if not self.rejected_tokens.isdisjoint(tokens):
            raise RateLimited("full")
        self.batches.append(tokens)
        return [ACKED] * len(items)


@in_virtual_time
async def test_other_acks_and_later_fan_outs_pass_a_rejected_fan_out():
    node = Node()
    node.rejected_tokens.add(1)
    for item in (ack(1, 2), ack(2, 0), ack(3, 1)):
        node.settlements.add(item)
    await asyncio.sleep(1)
    node.settlements.add(ack(4, 2))
    await asyncio.sleep(1)
    assert node.batches == [[2, 3], [4]]
    node.rejected_tokens.clear()
    await asyncio.gather(*node.settlements.senders)
    assert node.batches[2:] == [[1]]


@in_virtual_time
async def test_fan_outs_share_a_request_up_to_the_follow_ups_of_one_ack():
    node = Node()
    for token in (1, 2, 3):
        node.settlements.add(ack(token, limits.FOLLOW_UPS_MAX // 2))
    await asyncio.gather(*node.settlements.senders)
    assert node.batches == [[1, 2], [3]]


@in_virtual_time
async def test_a_fan_out_that_does_not_fit_into_a_rejected_batch_passes_it():
    node = Node()
    node.rejected_tokens.add(1)
    for token in (1, 2):
        node.settlements.add(ack(token, limits.FOLLOW_UPS_MAX))
    await asyncio.sleep(1)
    assert node.batches == [[2]]
