"""What the parts of a journal know about their task and its lease."""

import asyncio
import logging
import math
import re
import threading
import time
from typing import Final, Protocol
from uuid import UUID

from raftq.app.durable.operation import DurableOperation, running_step
from raftq.app.durable.unrecorded_steps import PublishTries
from raftq.app.errors import InvalidStep
from raftq.app.jobs.run_control import RunControl, Running
from raftq.app.serialization.secrets import SecretMask
from raftq.app.tasks.drafts import Producer
from raftq.common.asyncio_internals import running_loop
from raftq.protocol.fields import TASK_NAME_PATTERN
from raftq.protocol.versions import Since

_log: Final = logging.getLogger(__name__)
_NAME: Final = re.compile(TASK_NAME_PATTERN)


class LeasedRun(Protocol):
    """The part of a `Run` that describes its lease."""

    task_id: bytes
    token: int
    attempt: int
    _keeps_failures: bool
    _keeps_feeds: bool
    _combines_waits: bool
    _caller: object
    _unread_seconds: float
    _is_debugged: bool
    _publish_tries: PublishTries | None


class DurableAttempt:
    def __init__(
        self, run: LeasedRun, app: Producer, control: RunControl, name: str, secrets: SecretMask
    ) -> None:
        self.app: Final = app
        self.control: Final = control
        self.task_name: Final = name
        self.secrets: Final = secrets
        self.context: Running | None = None
        """Receives the notices of lost data from any thread, until the attempt has ended."""
        self.task_id: Final = UUID(bytes=run.task_id)
        self.token: Final = run.token
        self.number: Final = run.attempt
        self.keeps_failures: Final = run._keeps_failures
        self.keeps_feeds: Final = run._keeps_feeds
        self.combines_waits: Final = run._combines_waits
        self.unread_seconds = run._unread_seconds
        self.is_debugged: Final = run._is_debugged
        self.publish_tries: Final = run._publish_tries
        self._limited_since = time.monotonic()
        self._warnings: Final[set[str]] = set()
        self.begin(0, run._caller)

    def begin(self, version: int, caller: object) -> None:
        """Note that `caller`, a thread's id or an asyncio task, is about to call the function."""
        self.version, self.caller, self._started_at = version, caller, time.monotonic()

    def restart_time_limit(self) -> None:
        """The time limit applies between two waits, even if a wait has not ended the run."""
        if (deadline := self.control.deadline) is not None:
            self.control.extend(math.ceil(10 * (deadline - self._limited_since)) / 10)
        self._limited_since = time.monotonic()

    @property
    def nodes_version_min(self) -> int:
        """The entry version that the nodes have at least, according to the flags of the lease."""
        if self.keeps_feeds:
            return Since.FEEDS
        return Since.STEP_FAILURES if self.keeps_failures else 0

    @property
    def is_strict(self) -> bool:
        return self.version > 0

    @property
    def is_unwanted(self) -> bool:
        return self.control.is_lost or self.control.is_unwanted

    @property
    def is_past_limit(self) -> bool:
        deadline = self.control.deadline
        return deadline is not None and deadline <= time.monotonic()

    @property
    def is_interrupted(self) -> bool:
        return self.is_unwanted or self.is_past_limit

    @property
    def is_callers_thread(self) -> bool:
        """Whether this is the thread of a `def` task."""
        return self.caller == threading.get_ident()

    @property
    def is_caller(self) -> bool:
        """Whether this is the thread or the asyncio task that calls the task's function."""
        if running_loop() is None:
            return self.is_callers_thread
        return asyncio.current_task() is self.caller

    @property
    def elapsed_ms(self) -> int:
        return int((time.monotonic() - self._started_at) * 1_000)

    @property
    def current_step(self) -> DurableOperation | None:
        """The step of this run inside whose function the calling code is."""
        step = running_step.get()
        return step if step is not None and step.token == self.token else None

    def checked_name(self, name: object, what: str = "step") -> str:
        if not isinstance(name, str) or not _NAME.match(name):
            raise InvalidStep(
                f"invalid {what} name {name!r}: expected a string of 1 to 128 characters without "
                "control characters"
            )
        return self.secrets.text(name) if what == "step" else name

    def warn(self, event: str, **fields: object) -> None:
        """Log a warning about this task, once in a run."""
        if event not in self._warnings:
            self._warnings.add(event)
            task = {"task_name": self.task_name, "task_id": str(self.task_id)}
            _log.warning(event, extra={**task, **fields})
