"""The history process returns freed memory to the system."""

import gc
import socket
from contextlib import closing

import pytest

from raftq.history import process
from raftq.history.store import Store
from raftq.protocol.limits import HOUR_MS, MIB


def test_freed_pages_are_released_repeatedly_without_any_request(tmp_path, monkeypatch):
    node, link = socket.socketpair()
    store, trims, iterations = Store(tmp_path, HOUR_MS, MIB), [], []

    def disconnect_in_the_third_iteration():
        iterations.append(True)
        if len(iterations) == 3:
            node.close()

    monkeypatch.setattr(store, "clean", disconnect_in_the_third_iteration)
    monkeypatch.setattr(process, "find_trim", lambda: trims.append)
    monkeypatch.setattr(process, "_TRIM_SECONDS", 0)
    monkeypatch.setattr(process, "_IDLE_MS", 1)
    full_collections = gc.get_stats()[2]["collections"]
    with link, closing(store.db), pytest.raises(ConnectionError):
        process.HistoryServer(link, tmp_path, store).serve()
    assert len(trims) == 3
    assert gc.get_stats()[2]["collections"] >= full_collections + 3
