"""Connections that are dead and must be replaced, or slow and must be kept.

A client reaches the node of its own namespace without the switch. These faults therefore add
clients in the namespace of the harness, whose connections all cross it.
"""

import subprocess
from dataclasses import replace
from functools import partial
from math import comb
from typing import Final

from raftq.protocol.commands import Ack, Enqueue
from raftq.selftest.chaos.faults.fault import FaultList, Need
from raftq.selftest.chaos.faults.networks import network_of
from raftq.selftest.chaos.harness.arena import Arena, RoundPlan
from raftq.selftest.chaos.harness.client import ClientProcess
from raftq.selftest.chaos.harness.middlebox import Silence
from raftq.selftest.chaos.harness.network import HARNESS
from raftq.selftest.chaos.harness.switch import LinkRule
from raftq.selftest.history import Outcome, now_ms, read_histories

_REPLACE_SECONDS: Final = 20.0
_TRANSFER_SECONDS: Final = 40.0
_POLL_SECONDS: Final = 0.25
_NARROW: Final = LinkRule(bytes_per_second=125_000)
_LIGHT: Final = RoundPlan(load=replace(RoundPlan().load, pause=0.1))
FAULTS: Final = FaultList()


@FAULTS.add("dropped-connections", "a firewall drops open connections, three times", Need.NETWORK)
def dropped(arena: Arena, _round: int) -> None:
    _silence_repeatedly(arena, Silence.DROPPED)


@FAULTS.add(
    "swallowed-connections", "a proxy acknowledges and discards data, three times", Need.NETWORK
)
def swallowed(arena: Arena, _round: int) -> None:
    _silence_repeatedly(arena, Silence.SWALLOWED)


def _silence_repeatedly(arena: Arena, silence: Silence) -> None:
    """Repeat the fault until a client could be left with a dead connection to every node."""
    clients = [
        arena.start_client(f"remote-{program}", program, arena.nodes[0], is_remote=True)
        for program in ("producer", "runner")
    ]
    _expect_service(arena, clients, "not-hit", _REPLACE_SECONDS)
    for _ in arena.nodes:
        dead = _peer_connections(arena)
        arena.note(f"all open connections are {silence}")
        network_of(arena).silence_connections(silence)
        if not arena.wait_for(partial(_is_relinked, arena, dead), _REPLACE_SECONDS, _POLL_SECONDS):
            text = f"the nodes did not replace their {silence} links in {_REPLACE_SECONDS:g} s"
            arena.expect(False, "dead-link-kept", text)
            return
        arena.note("the nodes have replaced their links")
        _expect_service(arena, clients, "client-stalled", _REPLACE_SECONDS)


@FAULTS.add("low-bandwidth", "1 Mbit/s for a follower and a client", Need.NETWORK, plan=_LIGHT)
def low_bandwidth(arena: Arena, _round: int) -> None:
    """The request, and then its log entry, take longer than any connection may be silent."""
    leader, follower = arena.leader(), arena.followers()[0]
    is_linked = arena.wait_for(partial(_is_relinked, arena, set()), _REPLACE_SECONDS)
    arena.expect(is_linked, "not-hit", "the nodes are not all connected")
    before = _peer_connections(arena)
    arena.note(f"the links of {follower.id} and of the remote client are slow")
    for name in (follower.id, HARNESS):
        for node in arena.nodes:
            network_of(arena).set_links([(name, node.id), (node.id, name)], _NARROW)
    uploader = arena.start_client("remote-uploader", "uploader", leader, is_remote=True)
    _expect_service(arena, [uploader], "client-stalled", _TRANSFER_SECONDS)
    arena.note("the large task is enqueued")
    arena.hold(12.0)
    closed = before - _peer_connections(arena)
    arena.expect(not closed, "live-link-closed", f"slow links were closed: {sorted(closed)}")


def _expect_service(arena: Arena, clients: list[ClientProcess], rule: str, seconds: float) -> None:
    since_ms = now_ms()
    for client in clients:
        is_served = arena.wait_for(partial(_has_written, client, since_ms), seconds, _POLL_SECONDS)
        arena.expect(is_served, rule, f"no write of {client.name} succeeded for {seconds:g} s")


def _has_written(client: ClientProcess, since_ms: float) -> bool:
    return client.written_bytes > 0 and any(
        isinstance(operation.call, Enqueue | Ack)
        and operation.outcome is Outcome.OK
        and operation.invoked_at_ms >= since_ms
        for operation in read_histories([client.history])
    )


def _is_relinked(arena: Arena, dead: set[tuple[str, str]]) -> bool:
    ends = _peer_connections(arena)
    return len(ends) == 2 * comb(len(arena.nodes), 2) and not ends & dead


def _peer_connections(arena: Arena) -> set[tuple[str, str]]:
    """Return the local and the remote address of both ends of every connection between nodes."""
    listeners = {node.peer for node in arena.nodes}
    ends: set[tuple[str, str]] = set()
    for node in arena.nodes:
        command = [*node.prefix, "ss", "--no-header", "--tcp", "--numeric", "state", "established"]
        for line in subprocess.check_output(command, text=True).splitlines():
            *_, local, remote = line.split()
            if listeners & {local, remote}:
                ends.add((local, remote))
    return ends
