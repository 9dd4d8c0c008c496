"""Checks the tasks and schedules of a cluster against one App, and groups the findings."""

import asyncio
import re
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from msgspec import Struct

from raftq.app.deployment_check import patch_checks
from raftq.app.deployment_check.records import TaskRecords, decoded, fetch_records
from raftq.app.deployment_check.replayer import Replayer, ReplayReport, read_call
from raftq.app.deployment_check.schedule_options import check_options
from raftq.app.errors import CodecError, UnreadablePayload
from raftq.app.serialization.envelope import Envelope
from raftq.app.testing.memory_access import AppUnderTest
from raftq.client import AsyncClient, FilterKeywords
from raftq.protocol.errors import UnknownTask
from raftq.protocol.fields import TaskState
from raftq.protocol.options import Schedule
from raftq.protocol.replies import TaskStatus
from raftq.protocol.wire.envelope import call_of
from raftq.protocol.wire.scheduled_calls import declared_name

_CONCURRENT_MAX: Final = 4_096
"""An async replay that diverges first stalls for seconds, so many of them must overlap."""
_GROUPS_MAX: Final = 10
"""The limit for one kind of finding of one task, because step names may contain anything."""
_RANDOM_ID: Final = re.compile(r"(?=[A-Za-z]*\d|(?:[a-z]*[A-Z]){5})[0-9A-Za-z]{12,}")
_NUMBER: Final = re.compile(r"[0-9a-f-]*\d[0-9a-f-]*")


class FindingGroup(Struct):
    kind: str
    task: str
    subject: str
    """One of "task", "dead task", "schedule" and "function"."""
    text: str
    advice: str
    is_notice: bool
    example: str
    count: int = 0


class PatchUse(Struct):
    name: str
    old_tasks: int = 0
    dead_tasks: int = 0
    """The dead tasks that would take the old branch if they were retried."""
    is_removable: bool = False


class DeclaredPatchUse(Struct):
    task: str
    name: str
    declared_in: str
    """The keyword of its stage."""
    tasks: int = 0
    """The tasks that keep it from its next stage."""
    dead_tasks: int = 0
    can_advance: bool = False


class DeploymentSurvey:
    def __init__(
        self,
        app: AppUnderTest,
        client: AsyncClient,
        replayer: Replayer,
        queues: Iterable[str],
        save: Callable[[TaskRecords, ReplayReport], None],
    ) -> None:
        self._app, self._client, self._replayer, self._save = app, client, replayer, save
        self._queues = set(queues)
        self._origins = {*app.tasks, *(task._module for task in app.tasks.values())}
        self._variants = Counter[tuple[str, str, str]]()
        self.groups: Final[dict[object, FindingGroup]] = {}
        undeclared = patch_checks.undeclared_in_modules(app.tasks.values())
        self.patches: Final = {name: PatchUse(name) for name in undeclared}
        self.declared_patches: Final[dict[tuple[object, str], DeclaredPatchUse]] = {
            (task, name): DeclaredPatchUse(task_name, name, stage.keyword)
            for task_name, task in app.tasks.items()
            for name, stage in task._patches.items()
        }
        self.counts: Final = dict.fromkeys(("tasks", "replayed", "incomplete", "schedules"), 0)

    def check_patch_names(self) -> None:
        for task in self._app.tasks.values():
            report = ReplayReport(task.name)
            for text in patch_checks.undeclared_names(task):
                report.add("patch_name", text)
            self._add(report, "function", task.name)

    async def check_tasks(self, where: FilterKeywords, progress: Callable[[int], None]) -> None:
        capacity = asyncio.Semaphore(_CONCURRENT_MAX)

        async def check(status: TaskStatus) -> None:
            with suppress(UnknownTask):  # It has finished since it was listed.
                subject = "dead task" if status.state is TaskState.DEAD else "task"
                self._add(await self._check_task(status), subject, str(status.uuid))
                self.counts["tasks"] += 1
            progress(self.counts["tasks"])
            capacity.release()

        try:
            async with asyncio.TaskGroup() as group:
                # A listing from the oldest task might never end while producers keep enqueuing.
                async for status in self._client.tasks(newest_first=True, **where):
                    await capacity.acquire()
                    async with self._replayer.slots:  # Do not read far ahead of the replays.
                        group.create_task(check(status))
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _check_task(self, status: TaskStatus) -> ReplayReport:
        report = ReplayReport(status.name or "")
        if status.queue not in self._queues:
            call = call_of(await self._client.payload(status.id) or b"")
            if other := self._other_app_report(status.queue, call):
                return other
        try:
            records = await fetch_records(self._client, self._app._codecs, status)
        except (UnreadablePayload, CodecError) as error:
            report.add("unchecked", f"cannot be read: {error}")
            self.counts["incomplete"] += 1
            return report
        report = await self._replayer.check(records)
        if records.names or records.steps.wait:
            self.counts["replayed"] += 1
            self.counts["incomplete"] += report.has_problem
        if not report.has_problem:
            self._save(records, report)
            self._check_queue(status.queue, report)
        return report

    async def check_schedules(self, queue: str | None, name: str | None) -> None:
        """Check that the App can read the call of each schedule. A filter of None matches all."""
        for entry in await self._client.schedules():
            schedule, call = entry.schedule, call_of(entry.schedule.payload)
            if call is None:
                continue  # The payload is not the call of a task.
            matches_filters = queue in (None, schedule.queue) and name in (None, call.name)
            if not matches_filters:
                continue
            self.counts["schedules"] += 1
            is_declared = declared_name(entry.name, schedule.payload) in self._app.schedules
            if is_declared and schedule.queue in self._queues:
                continue  # A new worker overwrites the schedule with the App's declaration.
            report = self._other_app_report(schedule.queue, call)
            if report is None:
                report = await self._check_scheduled_call(schedule, call)
            self._add(report, "schedule", entry.name)

    async def _check_scheduled_call(self, schedule: Schedule, call: Envelope) -> ReplayReport:
        """Report whether the App can read a call and, if it can, check its queue and options."""
        report, queue = ReplayReport(call.name), schedule.queue
        try:
            decoded_call = await decoded(self._app._codecs, call)
            if invocation := read_call(self._app, decoded_call, queue, report):
                self._check_queue(queue, report)
                if not report.has_problem:
                    check_options(schedule, invocation, report)
        except CodecError as error:
            report.add("unchecked", f"cannot be read: {error}")
        return report

    def _other_app_report(self, queue: str, call: Envelope | None) -> ReplayReport | None:
        """Return a notice that a call may be another App's, or None if this App recognizes it."""
        if queue in self._queues or (call and (call.extras.module or call.name) in self._origins):
            return None
        report = ReplayReport("")
        report.add("other_app", f"on the queue {queue!r} may belong to another App")
        return report

    def _check_queue(self, queue: str, report: ReplayReport) -> None:
        if queue not in self._queues and not getattr(self._app, "uses_any_queue", False):
            report.add("unserved_queue", f"would find no worker for the queue {queue!r}")

    def _add(self, report: ReplayReport, subject: str, example: str) -> None:
        """Count a report's patches and findings. Findings that differ only in ids share a group."""
        is_dead = subject == "dead task"  # It is harmless until someone retries it.
        keyed = {(x.kind, _without_ids(x.text) if x.task else x.text): x for x in report.findings}
        for (kind, pattern), finding in keyed.items():
            family, text = (kind, finding.task, subject), finding.text
            if (key := (family, pattern)) not in self.groups:
                self._variants[family] += 1
                if finding.task and self._variants[family] > _GROUPS_MAX:
                    key, text = (family, ""), f"had other findings; for example, one {text}"
            is_notice = finding.is_notice or is_dead
            first = FindingGroup(*family, text, finding.advice, is_notice, example)
            self.groups.setdefault(key, first).count += 1
        for name in report.held_patches:
            declared = self.declared_patches[report.declaration, name]
            declared.tasks += not is_dead
            declared.dead_tasks += is_dead
        for name, answer in report.patches.items():
            if (report.declaration, name) in self.declared_patches:
                continue
            use = self.patches.setdefault(name, PatchUse(name))
            use.old_tasks += not answer and not is_dead
            use.dead_tasks += not answer and is_dead


def shape_of(records: TaskRecords) -> tuple[str, ...]:
    """Return a key that is equal for the tasks which have taken the same path through the code."""
    names = records.names + [step.signal for step in records.steps.steps]
    return records.call.name, *dict.fromkeys(map(_without_ids, names))


def _without_ids(text: str) -> str:
    return _NUMBER.sub("#", _RANDOM_ID.sub("0", text))
