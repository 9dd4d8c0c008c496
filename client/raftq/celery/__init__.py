"""Celery on raftq (docs/howto/celery.md); to be imported only where Python reads no .pth files."""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES.setdefault("raftq", "raftq.celery.transport:Transport")
