"""Node selection, based on the configured addresses and on what the cluster has reported."""

import logging
import math
from collections.abc import Callable, Sequence
from random import Random
from typing import Final

from raftq.client.transport.credentials import REREAD_SECONDS
from raftq.client.transport.dialling import HttpPort
from raftq.client.transport.fail_fast import DOWN_AFTER_SECONDS
from raftq.client.transport.identity import ClusterIdentity
from raftq.client.transport.urls import host_and_port, parse_url_text
from raftq.common.addresses import Address as Address
from raftq.protocol.errors import InvalidRequest, RaftqError
from raftq.protocol.replies import NodeStatus

_log = logging.getLogger(__name__)
FORGIVEN_AFTER_SECONDS: Final = 5.0
"""Failures expire after this time, so that a leader that was slow once is used again."""
_WARNING_INTERVAL_SECONDS: Final = 60.0


def parse_addresses(addresses: str | Sequence[str]) -> list[Address]:
    """Return the (host, port) pairs of a URL or an address list, or raise InvalidRequest.

    This never reads a URL file, so it is safe for addresses that a node has sent.
    """
    return parse_url_text(addresses).addresses()


class Endpoints:
    """The nodes that a client knows and their recent failures. Thread-safe.

    `seeds` are the configured addresses, and `clock` returns monotonic seconds.
    """

    def __init__(self, seeds: list[Address], random: Random, clock: Callable[[], float]) -> None:
        self.identity = ClusterIdentity(seeds)
        self._learned_id = ""
        """The cluster that `_nodes`, `_leader` and `_term` describe."""
        self.has_groups = False
        """Whether a node has reported that it is part of a home group with extra groups."""
        self.have_groups_changed = False
        self.on_groups_changed: Callable[[], None] | None = None
        """Called on an event loop when a node has reported that the table must be read."""
        self.has_answered = not seeds
        """Whether a node has completed a handshake. A custom transport needs none."""
        self.expects_groups = False
        """Whether another client, or an id, indicates extra groups before any node has answered."""
        self.reread_seeds: Callable[[], list[Address]] = list
        """Returns the addresses that are configured now, which may include new members."""
        self.unconfirmed_seeds: Callable[[], list[Address]] = list
        """Returns configured addresses whose nodes must first report the cluster's id."""
        self._reread_at = -math.inf
        self._warn_at = -math.inf
        self.seeds = seeds
        self._random = random
        self._clock = clock
        self._nodes: dict[str, Address] = {}
        self._leader: str | None = None
        self._term = 0
        self._failures: dict[Address, tuple[int, float]] = {}
        """The count of consecutive failures of each address, and the time of the last one."""
        self._leaving: dict[Address, float] = {}
        """When each address announced its shutdown. Its remaining replies do not clear this."""
        self._http_ports: set[Address] = set()
        self.outage: tuple[float, float] | None = None
        """The times of the first and the last failed attempt since the group last worked."""
        self._survivor: Address | None = None

    def drop_nodes(self) -> None:
        """Use only the seeds, because another cluster has replaced the one that was known."""
        self._nodes, self._leader, self._term = {}, None, 0

    def learn(self, nodes: list[NodeStatus], leader: str | None) -> None:
        """Record the members and leader from a handshake.

        The handshake carries no term and may be stale, so its leader is used only if no healthy
        leader is known.
        """
        self.update_seeds()  # The handshake may have confirmed new ones.
        if (cluster_id := self.identity.cluster_id) != self._learned_id:
            for advertised in {*self._nodes.values()} - {*self.seeds}:
                self.succeeded(advertised)  # It may have been rejected for having this id.
            if self._learned_id:
                self.drop_nodes()
            self._learned_id = cluster_id
        found: dict[str, Address] = {}
        for node in nodes:
            address = host_and_port(node.native_address) or self._nodes.get(node.id)
            if address is not None:
                found[node.id] = address
        self._nodes, self.has_answered = found, True
        self.identity.advertised = frozenset(found.values())
        known = set(self.known)
        # Iterate over atomic copies, because other loops may run on other threads.
        self._failures = {
            at: failure for at, failure in list(self._failures.items()) if at in known
        }
        self._leaving = {at: since for at, since in list(self._leaving.items()) if at in known}
        if self.healthy_leader() is None:
            self._leader = leader

    def set_leader(self, leader: str | None, term: int) -> None:
        """Record a leader notification, unless it is from an older term.

        A majority has just elected the new leader, so its earlier failures are cleared.
        """
        if term < self._term:
            return
        if leader is not None and (term > self._term or leader != self._leader):
            self.succeeded(self._nodes.get(leader, ("", 0)))
        self._leader, self._term = leader, term

    def on_notification(self, address: Address, method: str, params: list[object]) -> None:
        match method, params:
            case "leader", [str() | None as leader, int(term)]:
                self.set_leader(leader, term)
            case "member", [str(node), str(native)] if advertised := host_and_port(native):
                self._nodes = {**self._nodes, node: advertised}
                self.identity.advertised |= {advertised}
            case "groups", _:
                self.has_groups = self.have_groups_changed = True
            case "shutting_down", _:  # The node still answers its pending calls.
                self._leaving[address] = self._clock()
            case _:
                pass  # A newer server may send other notifications.

    def not_leader(self, address: Address, leader: str | None) -> None:
        """Record a node's reply that it is not the leader, with its hint at the actual leader."""
        if leader is None or self._nodes.get(leader) == address:
            self.failed(address)
        self._leader = leader

    def succeeded(self, address: Address) -> None:
        self._failures.pop(address, None)

    @property
    def is_one_of_several(self) -> bool:
        """Whether these nodes are known to be a group of an installation with several."""
        is_expected = self.expects_groups and not self.has_answered
        return self.has_groups or self.identity.group is not None or is_expected

    def attempt_failed(self, address: Address, *, is_survivor: bool) -> None:
        """Start or extend this Raft group's outage, which is tracked only if there are others.

        A *survivor* is a node that works but has no leader. The latest one is remembered for the
        calls that need no leader.
        """
        if self.is_one_of_several:
            now = self._clock()
            began_at = min(self._failing_since(now), now)
            self.outage = (began_at, now)
            if is_survivor:
                self._survivor = address
            elif address == self._survivor:
                self._survivor = None

    @property
    def survivor(self) -> Address | None:
        """While calls fail, a node that can still serve those that need no leader."""
        return self._survivor if self.seconds_until_down < math.inf else None

    @property
    def seconds_until_down(self) -> float:
        """When the group will count as down if calls keep failing. Infinite while none fail."""
        now = self._clock()
        return self._failing_since(now) + DOWN_AFTER_SECONDS - now

    def _failing_since(self, now: float) -> float:
        outage = self.outage
        is_recent = outage is not None and now - outage[1] < FORGIVEN_AFTER_SECONDS
        return outage[0] if outage and is_recent else math.inf

    def failed(self, address: Address) -> None:
        """Record that an address was unreachable, did not reply, or cannot serve calls."""
        now = self._clock()
        self._failures[address] = (self._failures_of(address) + 1, now)
        if now >= self._reread_at:  # Many calls can fail at once.
            self._reread_at = now + REREAD_SECONDS
            self.update_seeds()

    def update_seeds(self) -> None:
        if seeds := self.reread_seeds():
            self.identity.given = self.seeds = seeds

    def warn_of_cut_off(self, error: RaftqError) -> None:
        """Log, at most once a minute, that TLS verification leaves no node to connect to."""
        if (now := self._clock()) >= self._warn_at:
            self._warn_at = now + _WARNING_INTERVAL_SECONDS
            _log.warning("tls_verification_failed: cut off from the cluster: %s", error.message)

    def reject_http_ports(self, address: Address, error: RaftqError) -> None:
        """Record an error; raise InvalidRequest if all seeds are HTTP ports and no node is
        known."""
        if not isinstance(error, HttpPort):
            self._http_ports.discard(address)
            return
        self._http_ports.add(address)
        if not self._nodes and self._http_ports.issuperset(self.seeds):
            raise InvalidRequest(error.message) from None

    @property
    def known(self) -> list[Address]:
        return list(dict.fromkeys([*self._nodes.values(), *self.seeds, *self.unconfirmed_seeds()]))

    @property
    def needs_cluster_id(self) -> bool:
        """Whether some nodes are known only by an advertised address."""
        return any(address not in self.identity.given for address in self._nodes.values())

    def choose(self, any_node: bool = False) -> Address:
        """Return a healthy leader unless `any_node`, or else a node with the fewest failures."""
        leader = None if any_node else self.healthy_leader()
        if leader is not None:
            return leader
        # Count only once, because failures expire and other threads record new ones.
        failures = {address: self._failures_of(address) for address in self.known}
        fewest = min(failures.values())
        return self._random.choice([address for address in failures if failures[address] == fewest])

    def leads(self, address: Address) -> bool:
        """Return whether an address is that of the last known leader, healthy or not."""
        return self._nodes.get(self._leader or "") == address

    def healthy_leader(self) -> Address | None:
        leader = self._nodes.get(self._leader or "")
        is_suspect = leader in self._failures or leader in self._leaving
        return None if leader is None or (is_suspect and self._failures_of(leader)) else leader

    def _failures_of(self, address: Address) -> int:
        if address not in self._failures and address not in self._leaving:
            return 0
        since = self._clock() - FORGIVEN_AFTER_SECONDS
        count, failed_at = self._failures.get(address, (0, since))
        is_leaving = self._leaving.get(address, since) > since
        return (count if failed_at > since else 0) + is_leaving
