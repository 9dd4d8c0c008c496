"""Django on raftq: a backend of its tasks, and two-phase enqueues; see docs/howto/django.md."""

from typing import TYPE_CHECKING

from raftq.django.transactions import DjangoHook, enqueue_with_commit

if TYPE_CHECKING:
    from raftq.django.backend import RaftqBackend
else:

    def __getattr__(name: str) -> object:
        # Projects with an App of raftq need not have Django's tasks.
        if name != "RaftqBackend":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from raftq.django.backend import RaftqBackend

        return RaftqBackend


__all__ = ["DjangoHook", "RaftqBackend", "enqueue_with_commit"]
