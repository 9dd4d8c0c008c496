"""Polls every node and records the status that it reports."""

import threading
from dataclasses import dataclass
from typing import Final

import msgspec

from raftq.selftest.chaos.harness.nodes import ChaosNode
from raftq.selftest.checks import Violation
from raftq.selftest.history import now_ms
from raftq.selftest.observations import ClusterObservations, LeaderSeen, NodeSeen, NodeStarted

_PAUSE_SECONDS: Final = 0.1


@dataclass(frozen=True, slots=True)
class PolledStatus:
    term: int
    commit_index: int
    applied_index: int
    state_hash: str
    leader: str | None


def poll_status(node: ChaosNode) -> PolledStatus | None:
    view = node.view()
    return None if view is None else msgspec.convert(view, PolledStatus)


class NodePoller:
    """Polls each node on its own thread until `stop` is called."""

    def __init__(self, nodes: list[ChaosNode], observations: ClusterObservations) -> None:
        self._observations = observations
        self._lock = threading.Lock()
        self._stopping = threading.Event()
        self._hashes: dict[int, tuple[str, str | None]] = {}
        self.violations: list[Violation] = []
        self._threads: list[threading.Thread] = []
        for node in nodes:
            node.on_start = self._on_start
            thread = threading.Thread(target=self._watch, args=(node,), name=f"watch {node.id}")
            self._threads.append(thread)
            thread.start()

    def _on_start(self, node: ChaosNode) -> None:
        with self._lock:
            self._observations.events.append(NodeStarted(now_ms(), node.id, node.is_wiped))

    def _watch(self, node: ChaosNode) -> None:
        while not self._stopping.wait(_PAUSE_SECONDS):
            life = node.lives
            view = poll_status(node) if node.is_running else None
            if view is None:
                continue
            with self._lock:
                if node.lives == life:  # Otherwise the response came from an earlier process.
                    self._record(node.id, view)

    def _record(self, node: str, view: PolledStatus) -> None:
        events, at_ms = self._observations.events, now_ms()
        events.append(NodeSeen(at_ms, node, view.term, view.commit_index, view.applied_index))
        if view.leader == node:
            events.append(LeaderSeen(at_ms, node, view.term))
        other, known = self._hashes.setdefault(view.applied_index, (node, view.state_hash))
        if known != view.state_hash:
            text = (
                f"at index {view.applied_index}, {node} has the state {view.state_hash} and "
                f"{other} had {known}"
            )
            self.violations.append(Violation("state-divergence", text))

    def hash_at(self, index: int) -> str | None:
        with self._lock:
            return self._hashes.get(index, ("", None))[1]

    def stop(self) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()
