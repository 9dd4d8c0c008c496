"""The choice of a group for new tasks, while other threads enqueue too."""

from itertools import count
from random import Random

from raftq.client.groups.directory import Directory
from raftq.client.groups.raft_group import RaftGroup
from raftq.client.transport.endpoints import Endpoints


class GrowingCalls:
    """The enqueues in progress, to which another thread adds one after each count."""

    def __init__(self):
        self._counts = count()

    def __len__(self):
        return next(self._counts)


def test_a_group_is_chosen_while_its_load_changes():
    home = RaftGroup(0, Endpoints([], Random(), float), None)
    home.calls = GrowingCalls()
    assert Directory(home, Random(), connect=None, clock=float).choose(["q"]) is home
