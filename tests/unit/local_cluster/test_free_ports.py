"""Clusters that start at the same time, as those of parallel tests do, get different ports."""

import socket
from random import Random

from tests.support.ports import product_free_ports as free_ports

from raftq.local_cluster import is_free


def test_a_port_is_given_out_once_even_before_its_node_listens(monkeypatch):
    monkeypatch.setattr("raftq.local_cluster.ports.SystemRandom", lambda: Random(1))
    ports = free_ports(3) + free_ports(3)
    assert len(set(ports)) == 6 and not any(map(is_free, ports))
    for port in ports:
        socket.create_server(("127.0.0.1", port)).close()
