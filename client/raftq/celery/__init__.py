"""A Celery broker and result backend on raftq; see docs/integrations/celery.md.

Example:
    app = Celery("shop", broker="raftq://127.0.0.1:7601", backend="raftq://127.0.0.1:7601")

The URL scheme is registered at startup. Import this package only if Python skips its startup files,
as it does in a frozen program.
"""

from raftq.celery import registration

registration.register()
