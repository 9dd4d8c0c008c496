"""Lets tasks with equal options share one object, which saves about 300 bytes for each task."""

from typing import Final

from msgspec.structs import replace

from raftq.protocol.options import TaskOptions
from raftq.protocol.wire.codec import encode

_NO_PARENTS: Final[list[bytes]] = []
"""It is never changed. It must be a list, because an empty tuple would be encoded."""
_ENTRIES_MIN: Final = 16_384
_TASKS_PER_FURTHER_ENTRY: Final = 8


class SharedOptions:
    """A cache of the options of recently stored tasks. It affects no value, only memory use.

    The key is the encoding, because equal options can be encoded differently: a default value may
    be explicit or omitted. Sharing those would change the bytes of a snapshot.

    The cache is emptied when it has more entries than there are tasks, or more than `_ENTRIES_MIN`
    plus one for every `_TASKS_PER_FURTHER_ENTRY` tasks. So it is freed with the tasks, and costs
    little if every task has a key of its own.
    """

    def __init__(self) -> None:
        self._by_encoding: dict[bytes, TaskOptions] = {}

    def share(self, options: TaskOptions, task_count: int) -> TaskOptions:
        """Return equal options that reuse objects. `task_count` includes the task that has them."""
        # These fields usually differ between tasks, so only the values of the others are shared.
        has_own_fields = options.unique_key or options.depends_on or options.expires_at_ms
        common = replace(options, unique_key=None, depends_on=_NO_PARENTS, expires_at_ms=0)
        shared = self._by_encoding.setdefault(encode(common), common)
        if shared is common:
            self.trim(task_count)
        if not has_own_fields:
            return shared
        return replace(
            shared,
            unique_key=options.unique_key,
            depends_on=options.depends_on or _NO_PARENTS,
            expires_at_ms=options.expires_at_ms,
        )

    def trim(self, task_count: int) -> None:
        entries_max = min(task_count, _ENTRIES_MIN + task_count // _TASKS_PER_FURTHER_ENTRY)
        if len(self._by_encoding) > entries_max:
            self._by_encoding.clear()
