"""The schedules that an App declares. The module `schedules` registers them with the cluster."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeVar

from raftq.app.errors import InvalidTask
from raftq.app.tasks.functions import without_staticmethod
from raftq.app.tasks.task import Task
from raftq.client.arguments.error_messages import checked_name
from raftq.client.arguments.times import Duration, milliseconds
from raftq.client.methods.settings import MissedName, OverlapName
from raftq.protocol.cron_syntax import portable_cron
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import MissedRuns, Overlap
from raftq.protocol.options import Schedule
from raftq.protocol.vocabulary import one_of
from raftq.protocol.wire.scheduled_calls import schedule_headers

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
        is_named: bool = False,
    ) -> None:
        checked_name("the name of a schedule", name)
        if task._policy.debouncing is not None:
            raise InvalidRequest(
                "a debounced task cannot be scheduled; schedule another task that enqueues it"
            )
        self.name: Final = name
        self.is_named: Final = is_named
        """Whether the name is explicit, so that it identifies the schedule on any queue."""
        self.task: Final = task
        self._timing: Final = timing
        self._args: Final = tuple(args)
        self._kwargs: Final = dict(kwargs)

    def __repr__(self) -> str:
        return f"<schedule {self.name!r} of {self.task!r}>"

    def definition(self, stored_name: str | None = None) -> Schedule:
        """Return what the cluster stores under `stored_name`, by default the declared name."""
        task, timing = self.task, self._timing
        headers = schedule_headers(stored_name or self.name, self.name)
        return Schedule(
            queue=task.queue,
            payload=task._payload(self._args, self._kwargs, headers),
            cron=timing.cron,
            timezone=timing.timezone,
            every_ms=timing.every_ms,
            missed=timing.missed,
            overlap=timing.overlap,
            jitter_ms=timing.jitter_ms,
            priority=task.priority,
            attempts_max=task.max_attempts,
            options=task._policy.wire_options(self._args, self._kwargs, self._named, None),
        )

    def _named(self) -> dict[str, object]:
        return self.task._arguments.named(self._args, self._kwargs)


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
            task._arguments.named(self._args, self._kwargs)
            declared = DeclaredSchedule(
                self._name or task.name,
                task,
                self._timing,
                self._args,
                self._kwargs,
                bool(self._name),
            )
        except InvalidRequest as error:
            raise InvalidTask(f"the schedule of task {task.name!r}: {error}") from None
        self._register(declared)
        return task


def _check_task(given: object) -> None:
    if not isinstance(given, Task):
        raise InvalidTask("only a task can be scheduled: write @app.schedule(…) above @app.task")
