"""Register the bridge with kombu and Celery."""

from contextlib import suppress

from kombu.transport import TRANSPORT_ALIASES


def register() -> None:
    """Add the `raftq://` scheme, and install the patch and the signal handlers for Celery."""
    TRANSPORT_ALIASES.setdefault("raftq", "raftq.celery.transport:Transport")
    with suppress(ImportError):  # kombu can be installed without Celery.
        from celery.app.backends import BACKEND_ALIASES

        from raftq.celery import celery_internals, continuations

        celery_internals.patch_url_masking()
        continuations.observe_tasks()
        BACKEND_ALIASES.setdefault("raftq", "raftq.celery.backend:Backend")


def _modules_to_freeze() -> object:  # pyright: ignore[reportUnusedFunction]
    """Never called. Tools such as PyInstaller follow import statements, but not the aliases."""
    from raftq.celery import backend, transport

    return backend, transport
