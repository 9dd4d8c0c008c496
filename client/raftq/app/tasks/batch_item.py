"""The attempt of one item of a batch, as the batch function sees it."""

from collections.abc import Mapping
from datetime import datetime
from uuid import UUID

from msgspec import Struct

from raftq.protocol.wire.scheduled_calls import tick_time


class BatchItem(Struct, frozen=True):
    """The attempt of one item in a call of a batch function. See `Context.batch`."""

    task_id: UUID
    attempt: int
    token: int
    """The item's fencing token."""
    headers: Mapping[str, str]

    @property
    def scheduled_at(self) -> datetime | None:
        """The time of the item's tick. See `Context.scheduled_at`."""
        return tick_time(self.task_id, self.headers)
