"""Dramatiq on raftq: a broker, results and rate limits; see docs/howto/dramatiq.md."""

from raftq.dramatiq.backends import RaftqRateLimiterBackend, RaftqResultBackend
from raftq.dramatiq.broker import RaftqBroker

__all__ = ["RaftqBroker", "RaftqRateLimiterBackend", "RaftqResultBackend"]
