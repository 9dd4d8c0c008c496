"""What the parts of a journal know about their task and its lease."""

import asyncio
import logging
import math
import re
import threading
import time
from collections.abc import Callable
from typing import Final, Protocol
from uuid import UUID

from raftq.app.durable.records.notes import LENIENT_VERSION
from raftq.app.durable.run.operation import DurableOperation, running_step
from raftq.app.durable.run.unrecorded_steps import SendStartedSteps
from raftq.app.errors import InvalidStep
from raftq.app.jobs.run_control import RunControl, Running
from raftq.app.serialization.secrets import SecretMask
from raftq.app.tasks.drafts import Producer
from raftq.common.asyncio_internals import running_loop
from raftq.protocol.fields import TASK_NAME_PATTERN
from raftq.protocol.options import NewTask
from raftq.protocol.versions import Since

_log: Final = logging.getLogger("raftq.app.durable.attempt")  # Log configurations may name it.
_NAME: Final = re.compile(TASK_NAME_PATTERN)
_UNKNOWN_ENTRY_VERSION: Final = 0
"""It is lower than the version of every feature."""


class LeasedRun(Protocol):
    """The part of the worker's `Run` that durable steps read and update. `Run` describes it."""

    task_id: bytes
    token: int
    attempt: int
    follow_ups: list[tuple[str, NewTask]]
    has_steps: bool
    has_new_steps: bool
    _keeps_failures: bool
    _keeps_feeds: bool
    _combines_waits: bool
    _feed_position: int
    _caller: object
    _unread_seconds: float
    _is_debugged: bool
    _is_final: bool
    _publish_tries: SendStartedSteps | None


class DurableAttempt:
    """The details of the current attempt that all parts of the replay engine share.

    Args:
        run: The worker's description of the leased task.
        app: The application, which has the connections, the serializer and the codecs.
        control: The attempt's deadline, and whether its lease is lost or the worker is stopping it.
        name: The name of the task.
        secrets: Masks the task's secrets in the names and messages that are stored or logged.
    """

    def __init__(
        self, run: LeasedRun, app: Producer, control: RunControl, name: str, secrets: SecretMask
    ) -> None:
        self.app: Final = app
        self.control: Final = control
        self.task_name: Final = name
        self.secrets: Final = secrets
        self.context: Running | None = None
        """Receives the notices of lost data from any thread, until the attempt has ended."""
        self.deployment_observer: Callable[[DurableOperation], None] | None = None
        """A callback of `raftq replay`, which is called before an operation begins or replays."""
        self.task_id: Final = UUID(bytes=run.task_id)
        self.token: Final = run.token
        """The fencing token of the lease."""
        self.number: Final = run.attempt
        self.nodes_store_failures: Final = run._keeps_failures
        self.nodes_store_feeds: Final = run._keeps_feeds
        self.nodes_combine_waits: Final = run._combines_waits
        """These three are False on nodes that are too old for the feature."""
        self.class_wait_seconds_max = run._unread_seconds
        """How long the task may wait for a worker that has the class of a recorded exception."""
        self.is_debugged: Final = run._is_debugged
        self.send_started_steps: Final = run._publish_tries
        """In a child process, passes the started steps that have no record to the worker."""
        self._time_limit_started_at = time.monotonic()
        self._logged_events: Final[set[str]] = set()
        self.version: int = LENIENT_VERSION
        """The version of an `@app.durable`, or 0 for any other task; see `set_version`."""
        self.is_strict = False
        """Whether the task fails if its replay diverges, as an `@app.durable` does."""
        self.function_thread_or_task = run._caller
        """The id of the thread that calls a `def`, or the asyncio task of an `async def`."""
        self._started_at = time.monotonic()

    def set_version(self, version: int) -> None:
        """Set the version with which the task runs, which also determines whether it is strict."""
        self.version = version
        self.is_strict = version > LENIENT_VERSION

    def restart_clock(self) -> None:
        """Count `elapsed_ms` from now, because the task's function is about to be called."""
        self._started_at = time.monotonic()

    def restart_time_limit(self) -> None:
        """Move the deadline so that the attempt has its full time limit again.

        A task that is woken from a wait starts with a full time limit. A task that continues at
        once, because the signal for its wait had already arrived, must get the same.
        """
        if (deadline := self.control.deadline) is not None:
            limit_seconds = deadline - self._time_limit_started_at
            seconds_from_now = math.ceil(10 * limit_seconds) / 10  # Rounded for error messages.
            self.control.extend(seconds_from_now)
        self._time_limit_started_at = time.monotonic()

    @property
    def known_entry_version(self) -> int:
        """The newest version of the Raft log's format that the cluster is known to support.

        A lease reports features instead of a version. `Since` has the version of each feature.
        """
        if self.nodes_store_feeds:
            return Since.FEEDS
        if self.nodes_store_failures:
            return Since.STEP_FAILURES
        return _UNKNOWN_ENTRY_VERSION

    @property
    def is_deployment_check(self) -> bool:
        """Whether `raftq replay` runs the task on a copy of its records, and not a worker."""
        return self.deployment_observer is not None

    @property
    def is_on_real_cluster(self) -> bool:
        """Whether the task runs on a real cluster, and not in testing mode."""
        return self.app._access.is_live

    @property
    def is_lost_or_stopping(self) -> bool:
        """Whether the lease is lost, or the worker is stopping the attempt."""
        return self.control.is_lost or self.control.is_unwanted

    @property
    def is_past_time_limit(self) -> bool:
        """Whether the attempt's time limit has passed."""
        deadline = self.control.deadline
        return deadline is not None and deadline <= time.monotonic()

    @property
    def is_interrupted(self) -> bool:
        """Whether the worker has a reason to interrupt the task's code."""
        return self.is_lost_or_stopping or self.is_past_time_limit

    @property
    def is_in_function_thread(self) -> bool:
        """Whether the current thread is the one that calls the function of a `def` task."""
        return self.function_thread_or_task == threading.get_ident()

    @property
    def is_in_task_function(self) -> bool:
        """Whether the task's function itself is running, and not a subtask or another thread."""
        if running_loop() is None:
            return self.is_in_function_thread
        return asyncio.current_task() is self.function_thread_or_task

    @property
    def is_async(self) -> bool:
        """Whether the task's function is an `async def`."""
        return isinstance(self.function_thread_or_task, asyncio.Task)

    @property
    def elapsed_ms(self) -> int:
        """The time since the task's function was called."""
        return int((time.monotonic() - self._started_at) * 1_000)

    @property
    def current_step(self) -> DurableOperation | None:
        """The step of this run whose function is running the calling code, if there is one."""
        step = running_step.get()
        # The context may be inherited from a step of another run, which has another lease token.
        return step if step is not None and step.token == self.token else None

    def checked_name(self, name: object, what: str = "step") -> str:
        """Return a valid name, or raise InvalidStep. Secrets are masked only in a step's name.

        A step's name is often built from arguments, as in f"login-{password}", and is stored. A
        signal's name must equal its sender's, and a patch's name must equal the one in
        `patches=[…]`, so neither is masked.

        Args:
            what: What the name belongs to: "step", "signal" or "patch".
        """
        if not isinstance(name, str) or not _NAME.match(name):
            raise InvalidStep(
                f"invalid {what} name {name!r}: expected a string of 1 to 128 characters without "
                "control characters"
            )
        return self.secrets.text(name) if what == "step" else name

    def warn(self, event: str, **fields: object) -> None:
        """Log a warning about this task, unless this run has already logged that event."""
        if event not in self._logged_events:
            self._logged_events.add(event)
            task_fields = {"task_name": self.task_name, "task_id": str(self.task_id)}
            _log.warning(event, extra={**task_fields, **fields})
