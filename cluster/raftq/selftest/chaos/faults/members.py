"""Two processes with one id: a node is replaced, and the old one comes back."""

import json
from typing import Final

from raftq.selftest.chaos.faults.fault import FaultList
from raftq.selftest.chaos.harness.arena import Arena
from raftq.selftest.chaos.harness.nodes import TwinNode

_REPLACE_SECONDS: Final = 40.0
"""The time for a node with an empty data directory to replace a member and catch up."""
_REMOVED_EXIT_CODE: Final = 6
FAULTS: Final = FaultList()


@FAULTS.add("returning-node", "a node is replaced under its id, and the old one returns")
def returning_node(arena: Arena, _round: int) -> None:
    """Freeze a node, replace it under the same id, and resume it. The old node must exit."""
    old = arena.followers()[0]
    arena.note(f"{old.id} is suspended, and replaced under its id")
    old.pause()
    twin = TwinNode(old)
    twin.start()
    try:
        has_place = arena.wait_for(lambda: _is_healthy(arena, twin), _REPLACE_SECONDS)
        words = f"the new {old.id} did not become a voter:\n{twin.last_words()}"
        arena.expect(has_place, "not-settled", words)
        arena.hold(1.0)
        arena.note(f"the old {old.id} comes back")
        old.resume()
        code = old.wait_exit(10.0)
        text = f"{old.id}, which was replaced, exited with {code}:\n{old.last_words()}"
        arena.expect(code == _REMOVED_EXIT_CODE, "not-retired", text)
        arena.hold(1.0)
    finally:
        twin.stop()
    arena.may_exit.add(old.id)
    old.wipe()
    twin.directory.rename(old.directory)


def _is_healthy(arena: Arena, twin: TwinNode) -> bool:
    """Return whether both the leader and the new node report it as healthy.

    Until the new node has connected, the leader's report is still about the old one.
    """
    answers = [node.get("/v1/cluster") for node in (arena.leader(), twin)]
    views = [json.loads(answer[1])["nodes"] for answer in answers if answer is not None]
    known = [node for view in views for node in view if node["native_address"] == twin.native]
    return len(known) == 2 and not any(node["trouble"] for node in known)
