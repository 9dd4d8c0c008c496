"""The `concurrency` and `rate` options of a task.

They are stored in the cluster as the limit of a limit key, which defaults to the task's name.
Workers set these limits when they start, before they lease anything.
"""

import logging
from collections.abc import Iterable, Mapping
from typing import Any, Final, Protocol

from raftq.app.tasks.options import Policy
from raftq.client.arguments.rates import rate_of
from raftq.client.async_client import AsyncClient
from raftq.protocol.errors import Forbidden, InvalidRequest
from raftq.protocol.options import KeyLimit

_log = logging.getLogger(__name__)
_OPTIONS: Final = ("concurrency", "rate")


class LimitedTask(Protocol):
    @property
    def _limit(self) -> KeyLimit | None: ...
    @property
    def _policy(self) -> Policy: ...


def limit_of(options: Mapping[str, Any]) -> KeyLimit | None:
    """Return the limit that the options declare, or raise InvalidRequest."""
    if not any(options.get(name) is not None for name in _OPTIONS):
        return None
    key = options.get("limit_key", "")
    if not isinstance(key, str) or {"{", "}"} & set(key):
        raise InvalidRequest(
            "its limit_key depends on the arguments, so concurrency and rate cannot be set here: "
            "`Client.set_limit` sets them for each key"
        )
    concurrency, rate = options.get("concurrency"), options.get("rate")
    if concurrency is not None and (type(concurrency) is not int or concurrency < 1):
        raise InvalidRequest(f"concurrency is {concurrency!r}; it must be a number from 1")
    return KeyLimit(concurrency, None if rate is None else rate_of(rate))


def declared_limits(tasks: Iterable[LimitedTask]) -> dict[str, KeyLimit]:
    """Return the tasks' limits by key, or raise InvalidRequest if two tasks disagree."""
    by_key: dict[str, KeyLimit] = {}
    for task in tasks:
        if task._limit is None:
            continue
        key = str(task._policy.forwarded["limit_key"])
        if by_key.setdefault(key, task._limit) != task._limit:
            raise InvalidRequest(
                f"two tasks set different limits for the key {key!r}; set it on only one, or "
                "give them a limit_key each"
            )
    return by_key


async def sync_limits(
    client: AsyncClient, limits: Mapping[str, KeyLimit], *, replaces: bool = True
) -> list[str]:
    """Set the limits in the cluster and return the keys whose limit changed.

    Keys are shared by all services, so replacing a different limit is logged as a warning. Without
    `replaces`, a key that has a limit keeps it, and so does one that the token may not change.
    """
    if not limits:
        return []
    stored = {entry.key: entry.limit for entry in await client.limits()}
    changed: list[str] = []
    for key, limit in limits.items():
        before = stored.get(key, KeyLimit())
        if before != KeyLimit() and not replaces:
            continue
        try:
            is_changed = await client.set_limit(key, concurrency=limit.concurrency, rate=limit.rate)
        except Forbidden:
            if replaces:
                raise
            continue  # A token for some queues can neither read nor change an operator's key.
        if is_changed:
            changed.append(key)
            if before != KeyLimit():
                advice = "if a task of another service declares this key too, they share one "
                advice += "limit; give each its own limit_key"
                fields = {"key": key, "before": repr(before), "advice": advice}
                _log.warning("limit_replaced", extra=fields)
    return changed
