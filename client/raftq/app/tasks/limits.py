"""The `concurrency` and `rate` options of a task, in total and for each fair key.

They are stored in the cluster as the limits of a limit key, which defaults to the task's name,
together with the queues and names of the tasks whose calls count against that key. Workers declare
them when they start, before they lease anything.
"""

import asyncio
import logging
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from msgspec import structs

from raftq.app.tasks.task import Task
from raftq.client.async_client import AsyncClient
from raftq.client.methods.base import is_unknown_call
from raftq.protocol.error_texts import ErrorReason
from raftq.protocol.errors import Forbidden, InvalidRequest, RaftqError, RequestError
from raftq.protocol.options import KeyLimit
from raftq.protocol.replies import LimitStatus
from raftq.protocol.task_limits import NO_LIMIT, DeclareLimit, LimitedTask

_log = logging.getLogger(__name__)
_UPGRADE_POLL_SECONDS: Final = 3.0
_UNSET: Final = LimitStatus("", NO_LIMIT, 0, 0)


class DeclaredLimits(Mapping[str, KeyLimit]):
    """What a worker declares for an App. It maps each limit key to its total limit."""

    def __init__(
        self,
        declarations: Mapping[str, DeclareLimit],
        served_keys: Mapping[LimitedTask, str | None],
    ) -> None:
        self.declarations: Final = declarations
        self._keys = {(task.queue, task.name): key for task, key in served_keys.items()}
        self.awaits_upgrade = False
        """Whether the cluster was too old for the declarations, and has only the total limits."""

    def __getitem__(self, key: str) -> KeyLimit:
        return self.declarations[key].limit

    def __iter__(self) -> Iterator[str]:
        return iter(self.declarations)

    def __len__(self) -> int:
        return len(self.declarations)

    def outdated(self, statuses: Iterable[LimitStatus]) -> list[LimitedTask]:
        """Return the served tasks that the cluster lists under a key which they no longer have.

        A task of another queue may be only a stub, with which the App calls another service.
        """
        return [
            task
            for status in statuses
            for task in status.tasks
            if (key := self._keys.get((task.queue, task.name), status.key)) != status.key
            and key not in self.declarations  # That declaration replaces the old one.
        ]


def declared_limits(
    tasks: Iterable[Task[..., Any]],
    served: Collection[str] | None = None,
    spread: Collection[str] = (),
) -> DeclaredLimits:
    """Return the tasks' limits, or raise InvalidRequest if two tasks disagree.

    Args:
        tasks: All tasks of an App.
        served: The queues of a worker, which runs any of the tasks from them. Defaults to the
            queues of all tasks.
        spread: The App's spread queues. A call on them is limited only by its own limit key,
            because each group would count separately.
    """
    tasks = list(tasks)
    by_key: dict[str, DeclareLimit] = {}
    for task in tasks:
        if task._limit is None:
            continue
        key = str(task._policy.limit_key)
        declaration = DeclareLimit(key, task._limit, task._limit_per_key, [])
        if by_key.setdefault(key, declaration) != declaration:
            raise InvalidRequest(
                f"two tasks set different limits for the key {key!r}; set it on only one, or "
                "give them a limit_key each"
            )
    queues = {task.queue for task in tasks} if served is None else set(served)
    keys = _keys_by_name(tasks, queues)
    keys = {task: None if task.queue in spread else key for task, key in keys.items()}
    for limited in sorted(keys, key=lambda x: (not x.is_default_queue, x.queue, x.name)):
        if (listed := by_key.get(keys[limited] or "")) is not None:
            listed.tasks.append(limited)
    return DeclaredLimits(by_key, {x: key for x, key in keys.items() if x.queue in queues})


def _keys_by_name(
    tasks: Sequence[Task[..., Any]], served: Collection[str]
) -> dict[LimitedTask, str | None]:
    """Return the constant limit key, if any, of the calls with each queue and name.

    Functions of different modules can share a name. The cluster cannot distinguish their calls, so
    the name has a key only if they agree on it. A call by name then specifies `module.name`.
    """
    by_name: dict[str, list[Task[..., Any]]] = {}
    for task in tasks:
        by_name.setdefault(task.name, []).append(task)
    for same in [same for same in by_name.values() if len(same) > 1]:
        by_name |= {f"{task._module}.{task.name}": [task] for task in same if task._module}
    keys: dict[LimitedTask, str | None] = {}
    for name, same in by_name.items():
        for queue in {*served, *(task.queue for task in same)}:
            own = [task for task in same if task.queue == queue]
            key, *others = {task._policy.limit_key for task in own or same}
            keys[LimitedTask(queue, name, bool(own))] = None if others else key
    return keys


async def sync_limits(
    client: AsyncClient, limits: DeclaredLimits, *, replaces: bool = True
) -> list[str]:
    """Declare the limits, withdraw the outdated ones, and return the keys that changed.

    Keys are shared by all services, so replacing a different limit is logged as a warning. Without
    `replaces`, a key that has a limit keeps it, and so does one that the token may not change.
    """
    if not (limits or replaces):
        return []
    stored = {status.key: status for status in await client.limits()}
    changed: list[str] = []
    for key, declaration in limits.declarations.items():
        before = stored.get(key, _UNSET)
        if _is_set(before) and not replaces:
            continue
        try:
            is_changed = await _store(client, limits, declaration)
        except Forbidden:
            if replaces:
                raise
            continue  # A token for some queues can neither read nor change an operator's key.
        if is_changed:
            changed.append(key)
            _warn_if_replaced(before, declaration)
    if replaces and (outdated := limits.outdated(stored.values())):
        await client._withdraw_limit(outdated)
    return changed


def _is_set(status: LimitStatus) -> bool:
    return (status.limit, status.per_fair_key) != (NO_LIMIT, NO_LIMIT)


async def _store(client: AsyncClient, limits: DeclaredLimits, declaration: DeclareLimit) -> bool:
    """Send a declaration, or only its total if the cluster cannot take more."""
    key, total, rejection = declaration.key, declaration.limit, None
    try:
        return await client._declare_limit(declaration)
    except RequestError as error:
        if _is_too_old(error):
            if not limits.awaits_upgrade:
                _warn_of_pending_limits(limits)
            limits.awaits_upgrade = True
        elif isinstance(error, InvalidRequest) and declaration.per_fair_key == NO_LIMIT:
            # For example, the cluster has too many declarations. Calls with the key stay limited.
            rejection = error
        else:
            raise
    is_changed = await client.set_limit(key, concurrency=total.concurrency, rate=total.rate)
    if rejection is not None:
        _warn_not_declared(key, rejection)
    return is_changed


def _is_too_old(error: RequestError) -> bool:
    return is_unknown_call(error) or error.has_reason(ErrorReason.NEEDS_UPGRADE)


async def declare_after_upgrade(client: AsyncClient, limits: DeclaredLimits) -> None:
    """Wait until all nodes know declarations, and then add what `sync_limits` could not store.

    This keeps the limits that operators or other deployments have set in the meantime.
    """
    while True:
        try:
            await client._withdraw_limit([])  # This only checks the nodes' version.
            stored = {status.key: status for status in await client.limits()}
            for key, declaration in limits.declarations.items():
                await _complete(client, declaration, stored.get(key, _UNSET))
        except RaftqError as error:
            _log.debug("limits_still_pending", extra={"error": str(error)})
            await asyncio.sleep(_UPGRADE_POLL_SECONDS)
        else:
            _log.info("limits_declared", extra={"keys": list(limits)})
            return


async def _complete(client: AsyncClient, declaration: DeclareLimit, stored: LimitStatus) -> None:
    if _is_set(stored):
        is_declared = bool(stored.tasks) or stored.per_fair_key != NO_LIMIT
        per_fair_key = stored.per_fair_key if is_declared else declaration.per_fair_key
        declaration = structs.replace(declaration, limit=stored.limit, per_fair_key=per_fair_key)
    try:
        await client._declare_limit(declaration)
    except (Forbidden, InvalidRequest) as error:
        if _is_too_old(error):
            raise
        _warn_not_declared(declaration.key, error)


def _warn_if_replaced(before: LimitStatus, declaration: DeclareLimit) -> None:
    pairs = [(before.limit, declaration.limit), (before.per_fair_key, declaration.per_fair_key)]
    if any(old not in (NO_LIMIT, new) for old, new in pairs):
        advice = "if a task of another service declares this key too, they share one "
        advice += "limit; give each its own limit_key"
        fields = {"key": declaration.key, "before": repr(before.limit), "advice": advice}
        if before.per_fair_key != NO_LIMIT:
            fields["before_per_key"] = repr(before.per_fair_key)
        _log.warning("limit_replaced", extra=fields)


def _warn_of_pending_limits(limits: DeclaredLimits) -> None:
    if keys := [x.key for x in limits.declarations.values() if x.per_fair_key != NO_LIMIT]:
        advice = "concurrency_per_key and rate_per_key do not apply until every node is upgraded; "
        advice += "running workers then declare them without a restart"
        _log.warning("limits_per_key_pending", extra={"keys": keys, "advice": advice})


def _warn_not_declared(key: str, error: RequestError) -> None:
    advice = "only the total limit applies, and only to the calls that have this limit key"
    _log.warning("limit_not_declared", extra={"key": key, "error": str(error), "advice": advice})
