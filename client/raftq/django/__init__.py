"""A backend for Django's tasks, two-phase enqueues and transactional steps.

See docs/integrations/django.md and docs/guide/sql-steps.md.
"""

from typing import TYPE_CHECKING

from raftq.app.durable.sql.transactions import TransactionInDoubt
from raftq.django.steps import prune, transactional
from raftq.django.transactions import DjangoHook, enqueue_with_commit

if TYPE_CHECKING:
    from raftq.django.backend import RaftqBackend
else:

    def __getattr__(name: str) -> object:
        # Import lazily, because a project that only uses an App may not have Django's tasks.
        if name != "RaftqBackend":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from raftq.django.backend import RaftqBackend

        return RaftqBackend


__all__ = [
    "DjangoHook",
    "RaftqBackend",
    "TransactionInDoubt",
    "enqueue_with_commit",
    "prune",
    "transactional",
]
