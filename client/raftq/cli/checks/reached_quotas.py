"""Finds the size quotas of one Raft group and of its queues that are reached, for `doctor`.

No reply states how much of a quota is in use, so this module adds it up as
cluster/raftq/core/commands/quotas.py does. Whatever a token may not read is left out.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from raftq.cli import output
from raftq.cli.checks.survey import unfinished_in
from raftq.cli.output.settings_text import NOTHING, rough_size
from raftq.client import AsyncClient, QueueSettings, QueueStatus, Quota, RaftqError
from raftq.client.arguments.sizes import size_in_words
from raftq.protocol.replies import Finding

QUOTA_REACHED: Final = "quota_reached"
_CANCELLED_READ_MAX: Final = 20_000
"""How many of a queue's cancelled tasks are read to find the resumable ones."""


class _Usage(NamedTuple):
    """What counts towards a quota. `tasks` includes the dead and the resumable ones."""

    tasks: int
    dead: int
    resumable: int
    payload_bytes: int

    @property
    def average_bytes(self) -> float:
        """The expected size of the next payload, which is at least one byte."""
        return max(self.payload_bytes / max(self.tasks, 1), 1)


async def quota_findings(client: AsyncClient, queues: Sequence[QueueStatus]) -> list[Finding]:
    """Return a note for each reached quota. `client` and `queues` belong to one Raft group."""
    quota = Quota()
    with suppress(RaftqError):
        quota = await client.quota()
    limited = [queue for queue in queues if _limits_size(queue.settings)]
    if not limited and not _limits_size(quota):
        return []
    resumable = 0
    if any(queue.counts.get("dead") for queue in queues):
        with suppress(RaftqError):
            resumable = (await client.resumes()).resumable
    findings = list(_notes("the quota", "raftq quota set", quota, _usage(queues, resumable)))
    for queue in limited:
        usage = _usage([queue], await _resumable_in(client, queue) if resumable else 0)
        subject, command = f"the quota of queue {queue.queue}", f"raftq queue set {queue.queue}"
        findings.extend(_notes(subject, command, queue.settings, usage))
    return findings


def _limits_size(quota: Quota | QueueSettings) -> bool:
    return quota.tasks_max is not None or quota.payload_bytes_max is not None


async def _resumable_in(client: AsyncClient, queue: QueueStatus) -> int:
    """Count a queue's resumable tasks. `resumes` would select them by their ancestors' queue."""
    resumable = read = 0
    with suppress(RaftqError):
        async for task in client.tasks(queue=queue.queue, states="cancelled"):
            resumable += task.is_resumable
            read += 1
            if read == _CANCELLED_READ_MAX:
                break
    return resumable


def _usage(queues: Sequence[QueueStatus], resumable: int) -> _Usage:
    return _Usage(
        tasks=sum(map(unfinished_in, queues)) + resumable,
        dead=sum(queue.counts.get("dead", 0) for queue in queues),
        resumable=resumable,
        payload_bytes=sum(queue.payload_bytes for queue in queues),
    )


def _notes(
    subject: str, command: str, quota: Quota | QueueSettings, usage: _Usage
) -> Iterator[Finding]:
    """Yield a note for each limit that would reject one more task of the average size."""

    def note(amount: str, option: str, raised: str) -> Finding:
        text = f"{subject} is reached: {amount}{_stuck_tasks(usage)}"
        advice = f"let workers catch up, or raise it with `{command} {option} {raised}`"
        return Finding(QUOTA_REACHED, text, advice, is_note=True)

    # The advice doubles the usage if that is greater, because follow-ups can exceed a quota.
    tasks_max, bytes_max = quota.tasks_max, quota.payload_bytes_max
    if tasks_max is not None and usage.tasks >= tasks_max:
        amount = f"{usage.tasks} of {output.counted(tasks_max, 'unfinished task')}"
        yield note(amount, "--max-tasks", str(2 * usage.tasks or NOTHING))
    if bytes_max is not None and usage.payload_bytes + usage.average_bytes > bytes_max:
        held = f"{rough_size(usage.payload_bytes)} of {size_in_words(bytes_max)}"
        amount = f"{held} of payloads in {output.counted(usage.tasks, 'unfinished task')}"
        doubled = 2 * max(usage.payload_bytes, bytes_max)
        yield note(amount, "--max-payload-bytes", size_in_words(doubled) if doubled else NOTHING)


def _stuck_tasks(usage: _Usage) -> str:
    """Describe the part of the usage that workers cannot reduce."""
    if not usage.dead:
        return ""
    text = f", including {output.counted(usage.dead, 'dead task')}"
    if usage.resumable:
        text += f" and {output.counted(usage.resumable, 'cancelled descendant')}"
    return text
