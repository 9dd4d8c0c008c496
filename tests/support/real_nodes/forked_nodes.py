"""Starts the nodes of every `LocalCluster` in the tests; see the fixture in `tests/conftest.py`."""

import subprocess

from tests.support.fork_server import Program

STEADY_LEADER = """
from raftq.consensus.guards.elector import ElectionTimes, Elector
from raftq.node import process

process.ElectionTimes = lambda timeout, heartbeat: ElectionTimes(max(timeout, 3.0), heartbeat)
create = Elector.__init__

def create_without_leader(elector, *arguments, **callbacks):
    create(elector, *arguments, **callbacks)
    if elector._raft.term == 0 or lacks_quorum:
        elector.on_leader_connection_lost()

Elector.__init__ = create_without_leader
"""
"""A long election timeout, so that a busy machine does not depose the leader during a test.

With `--election-timeout-ms`, each cluster would take that long to start. Here, a node that cannot
have a leader yet campaigns at once. A killed leader is also replaced at once, as in production.
"""


def start(node, *, has_steady_leader):
    """Stand in for `NodeProcess.start`."""
    command, prelude = node.command(), ""
    if has_steady_leader and "-S" not in command:  # Released versions have other internals.
        nodes = node._cluster.nodes
        lacks_quorum = sum(other.is_running for other in nodes) <= len(nodes) // 2
        prelude = f"{lacks_quorum = }{STEADY_LEADER}"
    with node.log.open("ab") as log:
        node.process = Program(
            command,
            prelude=prelude,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env=node.environment(),
            start_new_session=True,
        )
