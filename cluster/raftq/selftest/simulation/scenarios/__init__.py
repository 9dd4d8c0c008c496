"""The fault scenarios. Each is a coroutine that runs in virtual time.

A scenario only injects faults. The run then heals them all and requires progress. To add a
scenario, write a coroutine that takes its randomness from the cluster, and list it in `catalog.py`.
"""

from raftq.selftest.simulation.scenarios.catalog import SCENARIOS as SCENARIOS
from raftq.selftest.simulation.scenarios.catalog import Scenario as Scenario
