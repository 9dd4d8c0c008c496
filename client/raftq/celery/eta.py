"""Keeps Celery tasks with a distant ETA in the cluster, with the timing and revokes of Redis.

On Redis a worker receives such a task at once and holds it. It therefore starts on time regardless
of any later backlog, and a worker sees it again before the workers' record of a revoke expires.
"""

import asyncio
import secrets
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final

from kombu.exceptions import KombuError
from kombu.serialization import loads

from raftq.celery.options import warn_ignored
from raftq.client import AsyncClient, TaskKeywords
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.protocol.errors import Conflict, RaftqError, UnknownTask
from raftq.protocol.limits import DELAY_MS_MAX

_AHEAD_SECONDS: Final = 10
"""A worker receives a task this long before its ETA, and lists it as scheduled."""
_FAIR_KEYS: Final = 64
_REVOKE_SECONDS: Final = 2
"""The head start of a revoke over its task."""
_EDITS_AT_ONCE: Final = 200
_ID_BYTES: Final = 16


def delay_seconds(headers: Mapping[str, Any]) -> float:
    """Return how long the cluster holds a message."""
    task, eta = headers.get("task"), headers.get("eta")
    if not (task and eta and (at := datetime.fromisoformat(eta)).tzinfo):
        return 0
    return min(max(at.timestamp() - time.time() - _AHEAD_SECONDS, 0), DELAY_MS_MAX / 1_000)


def delay_options(seconds: float) -> TaskKeywords:
    """Return the options with which a delayed task overtakes the backlog when it becomes ready.

    The backlog may have the first priority too. Fair keys are served in rotation, so the whole
    backlog then gets one turn for each round of the delayed tasks' keys.
    """
    return {"delay": seconds, "priority": 0, "fair_key": f"eta-{secrets.randbelow(_FAIR_KEYS)}"}


def remember(url: ClusterUrl, celery_id: str, task_ids: Sequence[bytes], seconds: float) -> None:
    """Store the cluster's ids of a delayed task until it is ready, so that a revoke can find it."""
    try:
        url.client.set_value(_key(url, celery_id), b"".join(task_ids), ttl=max(seconds, 1))
    except RaftqError as error:  # Raising it would make Celery send the task again.
        warn_ignored("early revokes of some tasks with a distant ETA", str(error))


def revoked_ids(message: Mapping[str, Any]) -> list[str]:
    """Return the Celery ids that a remote-control message revokes. Its body is not yet encoded."""
    kind = message["content-type"]
    try:
        body: Any = loads(message["body"], kind, message["content-encoding"], accept=[kind])
        ids: Any = body["arguments"]["task_id"] if body["method"] in ("revoke", "terminate") else []
        return [ids] if isinstance(ids, str) else [str(each) for each in ids]
    except KombuError, LookupError, TypeError:
        return []


def release_revoked(url: ClusterUrl, celery_ids: Sequence[str]) -> None:
    """Deliver revoked tasks now. A worker discards them, and notifies their callers and chords."""

    async def release(client: AsyncClient, task_id: bytes) -> None:
        with suppress(Conflict, UnknownTask):  # A worker has received it already.
            await client.edit(task_id, delay=_REVOKE_SECONDS)

    async def release_all(client: AsyncClient) -> None:
        stored = b"".join((await client.values([_key(url, x) for x in celery_ids])).values())
        ids = [stored[at : at + _ID_BYTES] for at in range(0, len(stored), _ID_BYTES)]
        for at in range(0, len(ids), _EDITS_AT_ONCE):
            await asyncio.gather(*(release(client, x) for x in ids[at : at + _EDITS_AT_ONCE]))

    if celery_ids:
        url.client.run(release_all)


def _key(url: ClusterUrl, celery_id: str) -> str:
    return url.name(f"celery-eta-{celery_id}")
