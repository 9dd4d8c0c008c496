"""Clusters that start at the same time, as those of parallel tests do, get different ports."""

import socket
from random import Random

from raftq.local_cluster import free_ports


def test_a_port_is_given_out_once_even_before_its_node_listens(monkeypatch):
    monkeypatch.setattr("raftq.local_cluster.SystemRandom", lambda: Random(1))
    ports = free_ports(3) + free_ports(3)
    assert len(set(ports)) == 6
    for port in ports:
        socket.create_server(("127.0.0.1", port)).close()
