"""Durable steps that run in a SQLAlchemy transaction; see docs/guide/sql-steps.md."""

from raftq.app.durable.transactions import TransactionInDoubt
from raftq.sqlalchemy.rows import aprune, metadata, prune
from raftq.sqlalchemy.steps import transactional

__all__ = ["TransactionInDoubt", "aprune", "metadata", "prune", "transactional"]
