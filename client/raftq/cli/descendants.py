"""Report what retrying or discarding dead tasks means for the descendants that they cancelled."""

from collections.abc import Sequence
from enum import StrEnum
from uuid import UUID

from raftq.cli.output import counted
from raftq.client import AsyncClient, FilterKeywords
from raftq.protocol import limits
from raftq.protocol.errors import UnknownMethod


class Effect(StrEnum):
    """What happens to the descendants. The value is the key of their number in JSON."""

    RESUME = "resumes"
    LOSE = "cannot_resume"

    async def affected(self, client: AsyncClient, tasks: Sequence[UUID] | FilterKeywords) -> int:
        """Count the descendants of the dead ones among some tasks."""
        try:
            if isinstance(tasks, Sequence):
                size = limits.RESUMES_IDS_MAX
                replies = [
                    await client.resumes(tasks[x : x + size]) for x in range(0, len(tasks), size)
                ]
            else:
                replies = [await client.resumes(**tasks)]
        except UnknownMethod:  # Older nodes do not resume tasks.
            return 0
        return sum(x.descendants if self is Effect.RESUME else x.resumable for x in replies)

    def text(self, count: int, modal: str = "will") -> str:
        what = "resume" if self is Effect.RESUME else "no longer be able to resume"
        return f"{counted(count, 'cancelled descendant')} {modal} {what}"
