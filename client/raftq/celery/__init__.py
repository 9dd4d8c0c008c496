"""A Celery broker and result backend on raftq; see docs/integrations/celery.md.

Example:
    app = Celery("shop", broker="raftq://127.0.0.1:7601", backend="raftq://127.0.0.1:7601")

The URL scheme is registered at startup. Import this package only if Python skips its startup files,
as it does in a frozen program.
"""

from contextlib import suppress

from kombu.transport import TRANSPORT_ALIASES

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
