"""Test processes never receive each other's ports, or a port that is in use."""

import json
import socket
import sys

from tests.support.documentation.manual import ROOT
from tests.support.fork_server import Program
from tests.support.ports import free_base_port, free_ports

from raftq.local_cluster import LocalCluster


def test_another_process_has_other_ports():
    ours = set(free_ports(300))
    code = "from tests.support.ports import free_ports; print(free_ports(300))"
    other = Program.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, check=True)
    assert not ours & set(json.loads(other.stdout))


def test_port_of_a_running_server_is_passed_over():
    (port,) = free_ports(1)
    with socket.create_server(("127.0.0.1", port)):
        assert port not in free_ports(300)


def test_ports_above_a_base_port_are_left_to_its_nodes(tmp_path):
    cluster = LocalCluster(tmp_path, 3, free_base_port())
    assert not {port for ports in cluster.ports.values() for port in ports} & set(free_ports(100))
