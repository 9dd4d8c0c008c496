"""Checks the tasks and schedules of a cluster against one App, and groups the findings."""

import ast
import asyncio
import inspect
import re
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final

from msgspec import Struct

from raftq.app.errors import CodecError, UnreadablePayload
from raftq.app.replaying.findings import ReplayReport
from raftq.app.replaying.records import TaskRecords, decoded, fetch_records
from raftq.app.replaying.replayer import Replayer, read_call
from raftq.app.serialization.envelope import Envelope
from raftq.app.testing.memory_access import AppUnderTest
from raftq.client import AsyncClient, FilterKeywords
from raftq.protocol.errors import UnknownTask
from raftq.protocol.fields import TaskState
from raftq.protocol.replies import TaskStatus
from raftq.protocol.wire.envelope import call_of
from raftq.protocol.wire.scheduled_calls import declared_name

_CONCURRENT_MAX: Final = 256
_IDENTIFIER: Final = re.compile(r"[0-9a-f-]*\d[0-9a-f-]*")
"""Findings that differ only in numbers and ids, as in step names, belong to one group."""


class FindingGroup(Struct):
    kind: str
    task: str
    subject: str
    """One of "task", "dead task" and "schedule"."""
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
        tasks = app.tasks.values()
        self._queues = {*queues, *(x.queue for x in tasks), *(x._policy.check_queue for x in tasks)}
        self._modules = {task._module for task in tasks} - {None}
        self.groups: Final[dict[object, FindingGroup]] = {}
        self.patches: Final = {name: PatchUse(name) for name in _patches_in_source(app)}
        self.counts: Final = dict.fromkeys(("tasks", "replayed", "incomplete", "schedules"), 0)

    async def check_tasks(self, where: FilterKeywords, progress: Callable[[int], None]) -> None:
        statuses, lock = self._client.tasks(**where), asyncio.Lock()

        async def work() -> None:
            while True:
                async with lock:
                    status = await anext(statuses, None)
                if status is None:
                    return
                with suppress(UnknownTask):  # It has finished since it was listed.
                    subject = "dead task" if status.state is TaskState.DEAD else "task"
                    self._add(await self._check_task(status), subject, str(status.uuid))
                    self.counts["tasks"] += 1
                progress(self.counts["tasks"])

        try:
            async with asyncio.TaskGroup() as group:
                for _ in range(_CONCURRENT_MAX):
                    group.create_task(work())
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None

    async def _check_task(self, status: TaskStatus) -> ReplayReport:
        report, is_served = ReplayReport(status.name or ""), status.queue in self._queues
        if not (is_served or self._is_own(call_of(await self._client.payload(status.id) or b""))):
            return _of_other_app(status.queue)
        try:
            records = await fetch_records(self._client, self._app._codecs, status)
        except (UnreadablePayload, CodecError) as error:
            report.add("unchecked", f"cannot be read: {error}")
            self.counts["incomplete"] += 1
            return report
        report = await self._replayer.check(records)
        if records.has_progress:
            self.counts["replayed"] += 1
            self.counts["incomplete"] += report.has_problem
        if not report.has_problem:
            self._save(records, report)
            self._check_queue(status.queue, report)
        return report

    async def check_schedules(self, queue: str | None, name: str | None) -> None:
        for entry in await self._client.schedules():
            stored, call = entry.schedule, call_of(entry.schedule.payload)
            if call is None or queue not in (None, stored.queue) or name not in (None, call.name):
                continue
            self.counts["schedules"] += 1
            report, is_served = ReplayReport(call.name), stored.queue in self._queues
            if is_served and declared_name(entry.name, stored.payload) in self._app.schedules:
                continue  # A new worker replaces it when it starts.
            if not (is_served or self._is_own(call)):
                self._add(_of_other_app(stored.queue), "schedule", entry.name)
                continue
            try:
                call = await decoded(self._app._codecs, call)
                if read_call(self._app, call, stored.queue, report):
                    self._check_queue(stored.queue, report)
            except CodecError as error:
                report.add("unchecked", f"cannot be read: {error}")
            self._add(report, "schedule", entry.name)

    def _is_own(self, call: Envelope | None) -> bool:
        """Return whether a call on a queue that this App does not declare was meant for it."""
        if call is None:
            return False
        module = call.extras.module
        return call.name in self._app.tasks if module is None else module in self._modules

    def _check_queue(self, queue: str, report: ReplayReport) -> None:
        if queue not in self._queues and not getattr(self._app, "uses_any_queue", False):
            report.add("unserved_queue", f"would find no worker for the queue {queue!r}")

    def _add(self, report: ReplayReport, subject: str, example: str) -> None:
        is_dead = subject == "dead task"  # It is harmless until someone retries it.
        keyed = {
            (x.kind, x.task, subject, _IDENTIFIER.sub("#", x.text) if x.task else x.text): x
            for x in report.findings
        }
        for key, finding in keyed.items():
            is_notice = finding.is_notice or is_dead
            first = FindingGroup(*key[:3], finding.text, finding.advice, is_notice, example)
            self.groups.setdefault(key, first).count += 1
        for name, answer in report.patches.items():
            use = self.patches.setdefault(name, PatchUse(name))
            use.old_tasks += not answer and not is_dead
            use.dead_tasks += not answer and is_dead


def shape_of(records: TaskRecords) -> tuple[str, ...]:
    """Return a key that is equal for the tasks which have taken the same path through the code."""
    names = records.names + [step.signal for step in records.steps.steps]
    return records.call.name, *dict.fromkeys(_IDENTIFIER.sub("#", name) for name in names)


def _of_other_app(queue: str) -> ReplayReport:
    report = ReplayReport("")
    report.add("other_app", f"on the queue {queue!r} may belong to another App")
    return report


def _patches_in_source(app: AppUnderTest) -> set[str]:
    """Find the patches in the modules of durable tasks, because no replay may reach them."""
    names: set[str] = set()
    modules = {inspect.getmodule(task.function) for task in app.tasks.values() if task.version}
    for module in filter(None, modules):
        with suppress(OSError, TypeError):  # The module has no source.
            for node in ast.walk(ast.parse(inspect.getsource(module))):
                match node:
                    case ast.Call(ast.Attribute(attr="patched"), [ast.Constant(str(name))]):
                        names.add(name)
                    case _:
                        pass
    return names
