"""Compares the options of a stored schedule with those that its task declares now."""

from typing import Final

from raftq.app.deployment_check.replayer import ReplayReport
from raftq.app.errors import InvalidArguments
from raftq.app.tasks.arguments import CallArguments
from raftq.app.tasks.options import documented_name
from raftq.app.tasks.task import Invocation
from raftq.client.arguments.error_messages import _keyword
from raftq.protocol.options import Schedule, TaskOptions
from raftq.protocol.task_limits import UNLIMITED_KEY

_NOT_COMPARED: Final = ("name", "debounce_key", "debounce_max_ms")
"""The payload has the name too, and a schedule cannot be debounced."""
_FIELDS: Final = [field for field in TaskOptions.__struct_fields__ if field not in _NOT_COMPARED]


def check_options(schedule: Schedule, invocation: Invocation, report: ReplayReport) -> None:
    """Add a notice if saving the call again would store other options.

    It names no values: they differ for each schedule, and a key may be derived from a secret.
    """
    task, policy = invocation.task, invocation.task._policy
    try:
        declared = task._wire_options(CallArguments(invocation.args, invocation.kwargs), None)
    except InvalidArguments:
        report.add(
            "outdated_options", "would not get a declared key, which fails for the arguments"
        )
        return
    stored, declared = schedule.options or TaskOptions(), declared or TaskOptions()
    pairs = {
        "queue": (schedule.queue, policy.queue),
        "priority": (schedule.priority, policy.priority),
        "attempts_max": (schedule.attempts_max, policy.attempts_max),
        **{field: (getattr(stored, field), getattr(declared, field)) for field in _FIELDS},
    }
    if stored.limit_key == UNLIMITED_KEY:  # It has opted out on purpose.
        del pairs["limit_key"]
    if names := [documented_name(_keyword(x)) for x, (old, new) in pairs.items() if old != new]:
        report.add("outdated_options", f"would keep outdated options: {', '.join(names)}")
