"""Checks the observations of clients and nodes against raftq's guarantees.

The checks are pure functions that do not know how the records were made. Each must be sound: no
execution of a correct cluster may violate it, whatever is lost, delayed, duplicated or unknown.
Each must also take nearly linear time in the number of calls.
"""

from raftq.selftest.checks.all_checks import check_all, check_clients, check_nodes
from raftq.selftest.checks.violations import Bounds, Violation

__all__ = ["Bounds", "Violation", "check_all", "check_clients", "check_nodes"]
