"""The outcome of a change to a spread queue that reaches only some groups."""

import asyncio
from random import Random

import pytest

from raftq.client.groups import settings
from raftq.client.groups.directory import Directory
from raftq.client.groups.raft_group import RaftGroup
from raftq.client.transport.endpoints import Endpoints
from raftq.core.machine import Machine
from raftq.protocol.calls import QueueCall
from raftq.protocol.commands import DeleteQueue, GroupDeleteQueue
from raftq.protocol.errors import Conflict, NoLeader, OutcomeUnknown, error_from_code
from raftq.protocol.groups import NEEDS_ALL_GROUPS, GroupEntry, GroupState, GroupTable
from raftq.protocol.replies import Done

TABLE = GroupTable(groups=[GroupEntry(number, "c", ["h:1"], GroupState.OPEN) for number in (1, 2)])


class Group:
    """A transport to a group with an empty spread queue, which is down from some call on."""

    def __init__(self, fails_at=None):
        self.fails_at, self.has_deleted = fails_at, False

    async def call(self, call, timeout):
        if type(call) is self.fails_at:
            raise NoLeader("there is an election")
        if type(call) is DeleteQueue:
            raise error_from_code(Conflict.code, f"queue q {NEEDS_ALL_GROUPS}", {})
        if type(call) is GroupDeleteQueue:
            self.has_deleted = True
            return Done(True, 1)
        return Machine().queue("q") if type(call) is QueueCall else TABLE


def delete_queue(groups):
    home, extra = RaftGroup(0, Endpoints([], Random(), float), groups[0]), iter(groups[1:])
    directory = Directory(home, Random(), connect=lambda _: next(extra), clock=float)
    asyncio.run(settings.HANDLERS[DeleteQueue](directory, DeleteQueue("q"), 1))


@pytest.mark.parametrize("failing", [0, 2])
def test_a_deletion_that_some_groups_executed_has_an_unknown_outcome(failing):
    groups = [Group(GroupDeleteQueue if number == failing else None) for number in range(3)]
    with pytest.raises(OutcomeUnknown):
        delete_queue(groups)
    assert groups[1].has_deleted


def test_a_deletion_has_no_effect_if_a_group_is_down_from_the_start():
    groups = [Group(), Group(), Group(QueueCall)]
    with pytest.raises(NoLeader):
        delete_queue(groups)
    assert not any(group.has_deleted for group in groups)
