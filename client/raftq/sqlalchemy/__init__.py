"""Durable steps that run in a SQLAlchemy transaction; see docs/guide/sql-steps.md."""

from raftq.app.durable.sql.transactions import TransactionInDoubt
from raftq.sqlalchemy.steps import aprune, metadata, prune, transactional

__all__ = ["TransactionInDoubt", "aprune", "metadata", "prune", "transactional"]
