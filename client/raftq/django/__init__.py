"""A backend for Django's tasks, and two-phase enqueues; see docs/integrations/django.md."""

from typing import TYPE_CHECKING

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


__all__ = ["DjangoHook", "RaftqBackend", "enqueue_with_commit"]
