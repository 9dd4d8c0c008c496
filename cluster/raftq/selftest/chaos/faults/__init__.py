"""The faults that a chaos round injects into real nodes, with one module for each kind."""

from raftq.selftest.chaos.faults.catalog import FAULTS, SHORT
from raftq.selftest.chaos.faults.fault import Fault, Need

__all__ = ["FAULTS", "SHORT", "Fault", "Need"]
