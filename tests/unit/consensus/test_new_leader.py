"""What a leader may not do before an entry of its own term is committed."""

import inspect
from unittest.mock import Mock

from raftq.consensus.leader.leadership import Leadership


def test_members_stay_fixed():
    """`is_leader` lags behind the engine, so it can still be true from the previous term."""
    parts = {name: Mock() for name in inspect.signature(Leadership).parameters}
    leadership = Leadership(**parts)
    leadership.is_leader = True
    parts["engine"].read_index = None
    assert not leadership.may_change_members()
    parts["engine"].read_index = 7
    assert leadership.may_change_members()
