"""Chaos tests: real node processes, real faults, and the same checks as in the simulator.

This package provides the nodes' environment (namespaces, disks, clocks), the faults and the report.
The client programs are in `selftest.workload`, and the rules are in `selftest.checks`.
"""
