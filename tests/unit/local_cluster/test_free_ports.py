"""Clusters that start at the same time, as those of parallel tests do, get different ports."""

import socket
from random import Random

from tests.support.real_nodes.clusters import free_base_port

from raftq.local_cluster import LocalCluster, free_ports, is_free, taken_port


def test_a_port_is_given_out_once_even_before_its_node_listens(monkeypatch):
    monkeypatch.setattr("raftq.local_cluster.SystemRandom", lambda: Random(1))
    ports = free_ports(3) + free_ports(3)
    assert len(set(ports)) == 6
    for port in ports:
        socket.create_server(("127.0.0.1", port)).close()


def test_the_ports_above_a_base_port_are_reserved_for_its_nodes(tmp_path):
    cluster = LocalCluster(tmp_path, 3, free_base_port())
    assert not any(is_free(port) for ports in cluster.ports.values() for port in ports)
    assert taken_port(cluster) is None
