"""Rejects a request to the home group about a task or a lease of an extra group.

The response lists the group's addresses instead of redirecting to one. This node does not know
which of them is up, and most HTTP clients drop their token when they follow a redirect.
"""

from raftq.core.machine import Machine
from raftq.protocol.errors import ErrorReason, InvalidRequest
from raftq.protocol.groups import OTHER_GROUP
from raftq.protocol.placement import token_group


def check_task(machine: Machine, task_id: bytes) -> None:
    number = machine.groups.other_group(task_id)
    if number is not None and machine.queue_of_task(task_id) is None:
        _reject(machine, number, "task")


def check_lease(machine: Machine, token: int) -> None:
    if (number := token_group(token)) in machine.groups.extra:
        _reject(machine, number, "lease")


def _reject(machine: Machine, number: int, what: str) -> None:
    addresses = ",".join(machine.groups.extra[number].http_addresses)
    raise InvalidRequest(
        f"this {what} {OTHER_GROUP}: send the request to a node of group {number} "
        f"({addresses or 'see `raftq group list`'})",
        reason=ErrorReason.OTHER_GROUP,
        group=number,
        http_addresses=addresses,
    )
