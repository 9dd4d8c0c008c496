"""An App's schedules, which workers register with the cluster when they start.

Registration is idempotent, and a paused schedule stays paused. A schedule that is no longer
declared stays in the cluster until it is deleted, because an older worker may still need it.
"""

from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from msgspec import structs

from raftq.app.errors import InvalidTask, UnreadablePayload
from raftq.app.serialization.envelope import unpack
from raftq.app.tasks.functions import without_staticmethod
from raftq.app.tasks.task import Task
from raftq.client.arguments.error_messages import checked_name
from raftq.client.arguments.times import Duration, milliseconds
from raftq.client.async_client import AsyncClient
from raftq.client.methods.settings import MissedName, OverlapName
from raftq.protocol.cron_syntax import portable_cron
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import MissedRuns, Overlap
from raftq.protocol.options import Schedule
from raftq.protocol.vocabulary import one_of

T = TypeVar("T", bound=Task[..., Any])


@dataclass(frozen=True, slots=True)
class Timing:
    cron: str | None
    every_ms: int | None
    timezone: str
    missed: MissedRuns
    overlap: Overlap
    jitter_ms: int


def timing(
    cron: str | None,
    every: Duration | None,
    timezone: str,
    missed: MissedName,
    overlap: OverlapName,
    jitter: Duration,
) -> Timing:
    """Validate the timing arguments of `App.schedule`, or raise InvalidTask."""
    if (cron is None) == (every is None):
        raise InvalidTask("a schedule needs either cron='0 9 * * 1-5' or every='5m', but not both")
    try:
        missed = one_of(MissedRuns, missed, "choice of missed")
        overlap = one_of(Overlap, overlap, "choice of overlap")
    except InvalidRequest as error:
        raise InvalidTask(f"a schedule: {error}") from None
    every_ms = None if every is None else milliseconds(every)
    cron = None if cron is None else portable_cron(cron)  # The leader may be an older node.
    return Timing(cron, every_ms, timezone, missed, overlap, milliseconds(jitter))


class DeclaredSchedule:
    def __init__(
        self,
        name: str,
        task: Task[..., Any],
        timing: Timing,
        args: Sequence[object],
        kwargs: Mapping[str, object],
    ) -> None:
        checked_name("the name of a schedule", name)
        if task.policy.debouncing is not None:
            raise InvalidRequest(
                "a debounced task cannot be scheduled; schedule another task that enqueues it"
            )
        self.name: Final = name
        self.task: Final = task
        self._timing: Final = timing
        self._args: Final = tuple(args)
        self._kwargs: Final = dict(kwargs)

    def __repr__(self) -> str:
        return f"<schedule {self.name!r} of {self.task!r}>"

    def definition(self) -> Schedule:
        task, timing = self.task, self._timing
        return Schedule(
            queue=task.queue,
            payload=task.payload(self._args, self._kwargs, {}),
            cron=timing.cron,
            timezone=timing.timezone,
            every_ms=timing.every_ms,
            missed=timing.missed,
            overlap=timing.overlap,
            jitter_ms=timing.jitter_ms,
            priority=task.priority,
            attempts_max=task.attempts_max,
            options=task.policy.wire_options(self._args, self._kwargs, self._named, None),
        )

    def _named(self) -> dict[str, object]:
        return self.task.arguments.named(self._args, self._kwargs)


class ScheduleDecorator:
    """The decorator that `App.schedule` returns."""

    def __init__(
        self,
        register: Callable[[DeclaredSchedule], None],
        name: str | None,
        timing: Timing,
        args: Sequence[object],
        kwargs: Mapping[str, object],
    ) -> None:
        self._register: Final = register
        self._name: Final = name
        self._timing: Final = timing
        self._args: Final = args
        self._kwargs: Final = kwargs

    def __call__(self, task: T, /) -> T:
        task = without_staticmethod(task)
        _check_task(task)
        try:
            task.arguments.named(self._args, self._kwargs)
            declared = DeclaredSchedule(
                self._name or task.name, task, self._timing, self._args, self._kwargs
            )
        except InvalidRequest as error:
            raise InvalidTask(f"the schedule of task {task.name!r}: {error}") from None
        self._register(declared)
        return task


async def sync_schedules(client: AsyncClient, declared: Sequence[DeclaredSchedule]) -> list[str]:
    """Register schedules with the cluster and return the names of those that changed."""
    if not declared:
        return []
    known = {each.name: each.schedule for each in await client.schedules()}
    changed: list[str] = []
    for each in declared:
        wanted = each.definition()
        existing = known.get(each.name)
        if existing is not None and existing.paused:
            wanted = structs.replace(wanted, paused=True)  # Keep an operator's pause.
        if wanted == existing:
            continue
        try:
            is_changed = await client.put_schedule(each.name, wanted)
        except InvalidRequest as error:
            raise InvalidRequest(f"schedule {each.name!r}: {error.message}") from None
        if is_changed:
            changed.append(each.name)
    return changed


async def left_over(
    client: AsyncClient, declared: Iterable[str], queues: Container[str]
) -> list[str]:
    """Return the schedules on the App's `queues` that an App wrote but that are not `declared`."""
    names = set(declared)
    return [
        each.name
        for each in await client.schedules()
        if each.name not in names
        and each.schedule.queue in queues
        and _is_app_payload(each.schedule.payload)
    ]


def _is_app_payload(payload: bytes) -> bool:
    try:
        unpack(payload)
    except UnreadablePayload:
        return False
    return True


def _check_task(given: object) -> None:
    if not isinstance(given, Task):
        raise InvalidTask("only a task can be scheduled: write @app.schedule(…) above @app.task")
