"""The fields that were added to the maps which both requests and replies contain.

Older nodes reject such a field, and so do the clients up to raftq 0.3.0. Its row in `ADDED_FIELDS`
has three effects:

- The leader rejects a command that sets the field until all nodes know it.
- Native replies omit it for a client that is older than the field.
- It keeps its value when such a client replaces a schedule, a binding, a limit or the quota.

docs/decisions/protocol.md has the reasons.
"""

import re
from typing import Final, TypeAlias

from msgspec import structs

from raftq.protocol.options import KeyLimit, Quota, Schedule, TaskOptions
from raftq.protocol.versions import Since

Extensible: TypeAlias = TaskOptions | Schedule | KeyLimit | Quota
"""The other strict structs of replies cannot gain fields. Clients copy them from one group to
another, where no node could restore a field that the client did not receive. Add a queue's setting
to `QueueChanges` and to the end of `QueueStatus` instead."""


class AddedField:
    """A field of `struct` that exists from the entry version `since`.

    `feature` starts the error of its version gate: "debouncing needs every node to run …".
    """

    def __init__(self, struct: type[Extensible], name: str, since: int, feature: str) -> None:
        self.struct: Final = struct
        self.name: Final = name
        self.since: Final = since
        self.feature: Final = feature
        self.default: Final[object] = {x.name: x.default for x in structs.fields(struct)}[name]
        # msgspec omits a default by identity, which other values lose when they are decoded.
        if self.default not in (None, False, 0):
            raise TypeError(f"the default of {struct.__name__}.{name} must be None, False or 0")

    def is_set_in(self, value: object) -> bool:
        return type(value) is self.struct and getattr(value, self.name) is not self.default


ADDED_FIELDS: Final = (
    AddedField(TaskOptions, "name", Since.TASK_NAMES, "naming a task"),
    AddedField(TaskOptions, "debounce_key", Since.DEBOUNCING, "debouncing"),
    AddedField(TaskOptions, "debounce_max_ms", Since.DEBOUNCING, "debouncing"),
)
"""New rows go at the end, because a client states how many of them it knows."""

CLIENT_NAME_SUFFIX: Final = f" fields/{len(ADDED_FIELDS)}"
"""Ends the name in a hello. Released nodes accept any name, but would reject another parameter."""
_COUNT_WITHOUT_SUFFIX: Final = 3
"""The rows that raftq 0.3.0 knows. This must never change."""
_SUFFIX: Final = re.compile(r" fields/([0-9]{1,9})\Z")


def is_released_client(client_name: str) -> bool:
    """Return whether a hello comes from raftq 0.3.0 or earlier, or from a client like those."""
    return _SUFFIX.search(client_name) is None


def known_field_count(client_name: str) -> int:
    """Return how many rows of `ADDED_FIELDS` a client knows."""
    stated = _SUFFIX.search(client_name)
    return _COUNT_WITHOUT_SUFFIX if stated is None else min(int(stated[1]), len(ADDED_FIELDS))
