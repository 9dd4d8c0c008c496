"""The cost measurement of `make bench-peers` finds processes as `raftq bench` does."""

import os
import runpy
import subprocess

import msgspec
import pytest
from tests.peers.measuring import Setup

from raftq.selftest.bench import machine


@pytest.mark.only_if(machine.is_supported(), reason="it reads /proc")
def test_costs_include_child_processes(monkeypatch, tmp_path):
    setup = Setup("raftq", "", "unused.invalid:1", None, str(tmp_path), 1.0)
    monkeypatch.setenv("PEER", msgspec.json.encode(setup).decode())
    with_children = runpy.run_module("tests.peers.costs")["with_children"]
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        assert {os.getpid(), child.pid} <= set(with_children([os.getpid()]))
