"""A Dramatiq broker, result backend and rate limiter backend; see docs/integrations/dramatiq.md."""

from raftq.dramatiq.backends import RaftqRateLimiterBackend, RaftqResultBackend
from raftq.dramatiq.broker import RaftqBroker

__all__ = ["RaftqBroker", "RaftqRateLimiterBackend", "RaftqResultBackend"]
