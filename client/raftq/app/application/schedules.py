"""The schedules that an App declares, or saves at run time, for example one for each customer.

Declared schedules are registered with the cluster without taking over those of other services.
Registration is idempotent, and a paused schedule stays paused. A schedule that is no longer
declared stays in the cluster until it is deleted, because an older worker may still need it.

An App has no name, so the queue identifies the service to which a schedule belongs. If the default
name of a schedule is taken for another queue, it is stored as a stand-in named `NAME.QUEUE`.
"""

import asyncio
import logging
from collections.abc import Container, Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from hashlib import blake2b
from typing import Any, Final, ParamSpec, Protocol, TypeVar

from msgspec import structs

from raftq.app.codecs.payloads import decode_payload, is_stored_as
from raftq.app.errors import InvalidTask
from raftq.app.jobs.job import Sender
from raftq.app.serialization import envelope
from raftq.app.tasks.arguments import CallArguments
from raftq.app.tasks.drafts import outgoing_headers
from raftq.app.tasks.functions import without_staticmethod
from raftq.app.tasks.task import Enqueueable, Task, TaskOwner
from raftq.client.arguments.error_messages import checked_name
from raftq.client.arguments.task_options import scheduled
from raftq.client.async_client import AsyncClient
from raftq.protocol.errors import Conflict, Forbidden, InvalidRequest, UnknownSchedule
from raftq.protocol.options import Schedule
from raftq.protocol.replies import ScheduleStatus
from raftq.protocol.task_limits import without_opt_out
from raftq.protocol.wire.envelope import call_of
from raftq.protocol.wire.scheduled_calls import (
    UNDECLARED,
    declared_name,
    is_saved,
    schedule_headers,
)

P = ParamSpec("P")
T = TypeVar("T", bound=Task[..., Any])
_log = logging.getLogger(__name__)
_NAME_CHARACTERS_MAX: Final = 128
_RECHECK_SECONDS: Final = 0.5
"""Two services that start together can both find a name free, and the later write wins. Each
therefore checks its new schedules again after this time."""


class DeclaredSchedule:
    def __init__(
        self,
        name: str,
        source: Enqueueable[..., Any],
        timing: Schedule,
        call: CallArguments,
        *,
        is_named: bool = False,
    ) -> None:
        checked_name("the name of a schedule", name)
        source._policy.check_route("schedule", sorted(source._overrides))
        self.name = name
        self.task = source._task
        self.is_named = is_named
        """Whether the name is explicit, so that it identifies the schedule on any queue."""
        self._source = source
        self._timing = timing
        self._call = call

    def __repr__(self) -> str:
        return f"<schedule {self.name!r} of {self.task!r}>"

    def definition(self, stored_name: str | None = None) -> Schedule:
        """Return what the cluster stores under `stored_name`, by default the declared name."""
        return self._definition(schedule_headers(stored_name or self.name, self.name))

    def _definition(self, headers: Mapping[str, str]) -> Schedule:
        """Return the schedule as the cluster stores it: its timing, encoded call and options."""
        source = self._source  # Hooks do not run: every tick would repeat their headers.
        own = outgoing_headers((), b"", self.task.name, source.queue, source._overrides)
        task = source._build(b"", self._call, {**own, **headers}, chained=None)
        return scheduled(self._timing, source.queue, task)


class _ScheduleOwner(TaskOwner, Protocol):
    _schedules: dict[str, DeclaredSchedule]

    def _add_schedule(self, declared: DeclaredSchedule) -> None: ...


class ScheduleDecorator:
    """What `App.schedule` returns. Decorate a task with it, or call `save` at run time."""

    # The parameters were released with their underscores.
    def __init__(
        self,
        _app: _ScheduleOwner,
        _name: str | None,
        _timing: Schedule,
        _args: Sequence[object],
        _kwargs: Mapping[str, object],
        _paused: bool | None,
    ) -> None:
        self._app: Final = _app
        self._name: Final = _name
        self._timing: Final = _timing
        self._args: Final = _args
        self._kwargs: Final = _kwargs
        self._paused: Final = _paused

    def __call__(self, task: T, /) -> T:
        task = without_staticmethod(task)
        _check_task(task, Task, "write @app.schedule(…) above @app.task")
        if self._paused is not None:
            raise InvalidTask("only a saved schedule takes paused=; use `raftq schedule pause`")
        name, call = self._name or task.name, CallArguments(self._args, dict(self._kwargs))
        try:
            task._arguments.named(call)
            declared = DeclaredSchedule(name, task, self._timing, call, is_named=bool(self._name))
        except InvalidRequest as error:
            raise InvalidTask(f"the schedule of task {task.name!r}: {error}") from None
        self._app._add_schedule(declared)
        return task

    def save(self, task: Enqueueable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Create or replace the schedule in the cluster now, and return whether it changed.

        A replaced schedule keeps its next tick unless its timing has changed.

        Example:
            >>> app.schedule("0 9 * * *", name="sum-17").save(add, 17, y=1)
            True

        Args:
            task: A task, or `task.options(…)`. The other arguments are passed to it on every tick.

        Raises:
            InvalidArguments: The arguments do not match the function or cannot be encoded.
            InvalidRequest: The schedule is invalid or has no `name`, or the cluster has too many.
            Conflict: A declared schedule, or that of another program, has the name.
        """
        return self._app._access.run(self._saving(task, args, kwargs))

    async def asave(self, task: Enqueueable[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> bool:
        """Async version of `save`."""
        return await self._saving(task, args, kwargs)(await self._app._access.client())

    def _saving(
        self, task: Enqueueable[..., Any], args: Sequence[object], kwargs: Mapping[str, object]
    ) -> Sender[bool]:
        """Encode the call on the caller's thread, and return the function that stores it."""
        name, usage = self._name, "write app.schedule(…, name='…').save(task, *args, **kwargs)"
        _check_task(task, Enqueueable, usage)
        if name is None or self._args or self._kwargs:
            raise InvalidRequest(f"a saved schedule needs name=, and no args= or kwargs=: {usage}")
        if name in self._app._schedules:
            raise Conflict(f"schedule {name!r} is declared with @app.schedule; use another name")
        schedule = DeclaredSchedule(name, task, self._timing, CallArguments(args, kwargs))
        definition = schedule._definition(schedule_headers(name, UNDECLARED))

        async def store(client: AsyncClient) -> bool:
            saved = await read_saved(client, self._app, name)
            existing = saved._stored if saved else None
            was_paused = saved is not None and saved.paused
            paused = was_paused if self._paused is None else self._paused
            wanted = structs.replace(definition, paused=paused)
            return await _store(client, self._app, name, wanted, existing)

        return store


def _check_task(given: object, kind: type, usage: str) -> None:
    if not isinstance(given, kind):
        raise InvalidTask(f"only a task can be scheduled: {usage}")


class SavedSchedule:
    """A schedule from `app.schedule(…).save(…)`, as it was when the App read it."""

    def __init__(self, app: TaskOwner, status: ScheduleStatus) -> None:
        stored, next_ms = status.schedule, status.next_at_ms
        self._app: Final = app
        self.name: Final = status.name
        """The name of the schedule in the cluster."""
        self.cron: Final = stored.cron
        """The cron expression, or None if the schedule has an interval."""
        self.every: Final = timedelta(milliseconds=stored.every_ms) if stored.every_ms else None
        """The interval, or None if the schedule has a cron expression."""
        self.timezone: Final = stored.timezone
        """The IANA time zone in which `cron` is evaluated."""
        self.paused: Final = stored.paused
        """Whether the schedule is paused."""
        self.next_at: Final = datetime.fromtimestamp(next_ms / 1_000, UTC) if next_ms else None
        """The next tick in UTC, without jitter, or None while the schedule is paused."""
        self._stored: Final = stored
        self.status: Final = structs.replace(status, schedule=without_opt_out(stored))
        """The remaining options and the counts of ticks, as `Client.schedule` returns them."""

    def __repr__(self) -> str:
        return f"<saved schedule {self.name!r}>"

    def arguments(self) -> Mapping[str, Any]:
        """Decode the arguments by parameter name, or raise the error that a worker would have."""
        packed = envelope.unpack(decode_payload(self._app._codecs, self.status.schedule.payload))
        call = self._app._resolve_task(packed)._read(packed)
        return call.task._arguments.named(CallArguments(call.args, call.kwargs))


async def _store(
    client: AsyncClient, app: TaskOwner, name: str, wanted: Schedule, existing: Schedule | None
) -> bool:
    """Store a declared or saved schedule, and return whether it changed."""
    if existing is not None:
        has_same_call = is_stored_as(app._codecs, wanted.payload, existing.payload)
        if has_same_call and structs.replace(existing, payload=wanted.payload) == wanted:
            return False
    try:
        return await client.put_schedule(name, wanted)
    except InvalidRequest as error:
        raise InvalidRequest(f"schedule {name!r}: {error.message}") from None


async def read_saved(client: AsyncClient, app: TaskOwner, name: str) -> SavedSchedule | None:
    try:
        status = await client.schedule(checked_name("the name of a schedule", name))
    except UnknownSchedule:
        return None
    if not _is_saved_by(app, status):
        raise Conflict(
            f"schedule {name!r} on queue {status.schedule.queue} was declared in code or created "
            f"by another program; use another name, or run `raftq schedule delete {name}`"
        )
    return SavedSchedule(app, status)


async def read_all_saved(client: AsyncClient, app: TaskOwner, prefix: str) -> list[SavedSchedule]:
    matching = [status for status in await client.schedules() if status.name.startswith(prefix)]
    return [SavedSchedule(app, status) for status in matching if _is_saved_by(app, status)]


async def delete_saved(client: AsyncClient, app: TaskOwner, name: str) -> bool:
    return await read_saved(client, app, name) is not None and await client.delete_schedule(name)


def _is_saved_by(app: TaskOwner, status: ScheduleStatus) -> bool:
    """Return whether this App has saved the schedule at run time.

    An App has no name, so the task or the queue identifies it. A release may change one, not both.
    """
    stored = status.schedule
    if not is_saved(status.name, stored.payload):
        return False
    call = envelope.unpack(stored.payload)
    task_name = f"{call.extras.module}.{call.name}" if call.extras.module else call.name
    return task_name in app.tasks or any(task.queue == stored.queue for task in app.tasks.values())


async def sync_schedules(client: AsyncClient, declared: Sequence[DeclaredSchedule]) -> list[str]:
    """Register schedules with the cluster and return the stored names of those that changed."""
    if not declared:
        return []
    names = {schedule.name for schedule in declared}
    first = _Registration(client, names, await _stored_schedules(client))
    for schedule in declared:
        await first.register(schedule)
    if not first.created or not declared[0].task.app._access.is_live:
        return first.changed
    await asyncio.sleep(_RECHECK_SECONDS)
    second = _Registration(client, names, await _stored_schedules(client))
    for displaced in filter(second.is_displaced, first.created):
        first.changed.remove(displaced.name)
        await second.register(displaced)
    return first.changed + second.changed


async def _stored_schedules(client: AsyncClient) -> dict[str, Schedule]:
    return {entry.name: entry.schedule for entry in await client.schedules()}


class _Registration:
    """Registers the schedules named `declared`, given those that the cluster has `stored`."""

    def __init__(
        self, client: AsyncClient, declared: Container[str], stored: dict[str, Schedule]
    ) -> None:
        self._client = client
        self._declared = declared
        self._stored = stored
        self._namesakes: dict[str, dict[str, Schedule]] = {}
        """The stored schedules by their declared name, and then by their stored name."""
        for name, schedule in stored.items():
            self._namesakes.setdefault(declared_name(name, schedule.payload), {})[name] = schedule
        self.created: Final[list[DeclaredSchedule]] = []
        """The schedules that were created under their default name."""
        self.changed: Final[list[str]] = []
        """The stored names of the schedules that were created or changed."""

    def is_displaced(self, declared: DeclaredSchedule) -> bool:
        stored = self._stored.get(declared.name)
        return stored is not None and stored.queue != declared.task.queue

    async def register(self, declared: DeclaredSchedule) -> None:
        """Store one schedule.

        An explicit name is used as it is. Other services may have *namesakes*, which share the
        default name. This updates the App's own schedule or creates it, and warns about the rest.
        """
        if declared.is_named:
            await self._put(declared, declared.name)
            return
        if not self.is_displaced(declared):  # No schedule of another queue has the name.
            # Next to a saved schedule with this name and queue, `NAME.QUEUE` would never tick.
            _check_not_saved(declared.name, self._stored.get(declared.name))
        namesakes = self._namesakes.get(declared.name, {})
        own_names = _own_names(declared, namesakes)
        others = {name: stored for name, stored in namesakes.items() if name not in own_names}
        for name in own_names:
            await self._put(declared, name)
        if not own_names:
            # The task may have moved, and a deployment must not resume what an operator paused.
            is_paused = any(x.paused and _has_same_module(declared, x) for x in others.values())
            new_name = await self._create(declared, is_paused)
            own_names = [new_name]
            if is_paused:
                _warn_starts_paused(new_name)
        # The service that had the name first is warned only about namesakes on its own queues.
        had_name_first = own_names == [declared.name] and declared.name in self._stored
        for other_name, other in others.items():
            if not had_name_first or other.queue in _queues(declared):
                _warn_of_namesake(own_names[0], other_name, f"queue {other.queue}")

    async def _create(self, declared: DeclaredSchedule, is_paused: bool) -> str:
        """Store a new schedule under a free name, and return that name."""
        is_hidden = False
        if declared.name not in self._stored:
            try:
                if await self._put(declared, declared.name, is_paused):
                    self.created.append(declared)
                return declared.name
            except Forbidden:
                is_hidden = True  # A token for some queues sees only their schedules.
        name = _stand_in_name(declared)
        existing = self._stored.get(name)
        if name in self._declared or (existing and existing.queue != declared.task.queue):
            raise InvalidRequest(
                f"other schedules are named {declared.name!r} and {name!r}; choose a name with "
                "@app.schedule(…, name='…')"
            )
        await self._put(declared, name, is_paused)
        if is_hidden:
            _warn_of_namesake(name, declared.name, "a queue that this token may not use")
        return name

    async def _put(self, declared: DeclaredSchedule, name: str, is_paused: bool = False) -> bool:
        """Store a schedule under a name, and return whether anything changed."""
        existing = self._stored.get(name)
        _check_not_saved(name, existing)
        is_paused = is_paused if existing is None else existing.paused
        wanted = structs.replace(declared.definition(name), paused=is_paused)
        if not await _store(self._client, declared.task.app, name, wanted, existing):
            return False
        if existing is not None:
            _warn_if_replaced(declared, name, existing)
        self.changed.append(name)
        return True


def _check_not_saved(name: str, stored: Schedule | None) -> None:
    """Raise Conflict if a declared schedule would overwrite one that was saved at run time."""
    if stored is not None and is_saved(name, stored.payload):
        raise Conflict(
            f"a schedule named {name!r} was saved at run time; rename the declared one with "
            f"@app.schedule(…, name='…'), or run `raftq schedule delete {name}`"
        )


def _stand_in_name(declared: DeclaredSchedule) -> str:
    name = f"{declared.name}.{declared.task.queue}"
    if len(name) <= _NAME_CHARACTERS_MAX:
        return name
    digest = blake2b(name.encode(), digest_size=4).hexdigest()
    return name[: _NAME_CHARACTERS_MAX - len(digest)] + digest


def _queues(declared: DeclaredSchedule) -> set[str]:
    return {task.queue for task in declared.task.app.tasks.values()}


def _own_names(declared: DeclaredSchedule, namesakes: dict[str, Schedule]) -> list[str]:
    """Return the namesakes on the task's queue, or else one that it left on an earlier queue."""
    if names := [name for name, stored in namesakes.items() if stored.queue == declared.task.queue]:
        return names
    return [name for name, stored in namesakes.items() if _has_moved(declared, stored)][:1]


def _has_moved(declared: DeclaredSchedule, stored: Schedule) -> bool:
    """Return whether a schedule on another queue is an earlier version of this one.

    The module alone does not show that, because many services have one named `tasks`.
    """
    return stored.queue in _queues(declared) and _has_same_module(declared, stored)


def _has_same_module(declared: DeclaredSchedule, stored: Schedule) -> bool:
    """Return False only if both modules are known and differ."""
    call = call_of(stored.payload)
    modules = {declared.task._module, None if call is None else call.extras.module}
    return len(modules - {None}) <= 1


def _warn_if_replaced(declared: DeclaredSchedule, name: str, before: Schedule) -> None:
    """Warn if the overwritten schedule belonged to a task of another queue or module."""
    if before.queue == declared.task.queue and _has_same_module(declared, before):
        return
    call = call_of(before.payload)
    where = f" in module {call.extras.module}" if call and call.extras.module else ""
    advice = (
        f"it replaces the schedule of a task{where} on queue {before.queue}; if that task did not "
        "move but belongs to another service, give each service its own queue and schedule name"
    )
    _log.warning("schedule_replaced", extra={"schedule": name, "advice": advice})


def _warn_starts_paused(name: str) -> None:
    advice = "a schedule of the same name and module is paused on another queue; "
    advice += f"start this one with `raftq schedule resume {name}`"
    _log.warning("schedule_starts_paused", extra={"schedule": name, "advice": advice})


def _warn_of_namesake(own_name: str, name: str, place: str) -> None:
    advice = (
        f"the schedule {name} on {place} is declared with the same name, and both "
        f"exist; if the task has moved, run `raftq schedule delete {name}`; if that schedule "
        f"belongs to another service, pass name={own_name!r} to @app.schedule to end this warning"
    )
    _log.warning("schedule_name_shared", extra={"schedule": own_name, "advice": advice})


async def left_over(
    client: AsyncClient, declared: Iterable[str], queues: Container[str]
) -> list[str]:
    """Return the schedules on the App's `queues` that are no longer `declared`.

    A stand-in is left over too if its queue also has the schedule with the declared name.
    """
    names = set(declared)
    stored = await _stored_schedules(client)

    def is_needed(name: str, schedule: Schedule) -> bool:
        original = declared_name(name, schedule.payload)
        is_duplicate = original in stored and stored[original].queue == schedule.queue
        return name in names or original == UNDECLARED or (original in names and not is_duplicate)

    return [
        name
        for name, schedule in stored.items()
        if schedule.queue in queues and call_of(schedule.payload) and not is_needed(name, schedule)
    ]
