"""Stored values refer to `FailedTask` by this module path, so it must remain importable."""

from raftq.app.errors.failed_task import FailedTask as FailedTask
