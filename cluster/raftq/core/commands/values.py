"""Values: set, added to, deleted, and removed when their time is up."""

import re

from google_crc32c import value as crc32c

from raftq.core.state.table import Table
from raftq.core.state.values import KeptValue
from raftq.protocol import limits
from raftq.protocol.errors import Conflict, QueueFull
from raftq.protocol.replies import Done, Rejected
from raftq.protocol.values import AddToValue, SetValue, Sum


def set_value(table: Table, command: SetValue) -> Done | Rejected:
    """Keep a value."""
    if command.if_absent and table.values.get(command.key, table.wall_now_ms):
        return Done(False, table.index)
    return _write(table, command.key, command.value, command.ttl_ms) or Done(True, table.index)


def add_to_value(table: Table, command: AddToValue) -> Sum | Rejected:
    """Add to a number."""
    kept = table.values.get(command.key, table.wall_now_ms)
    if kept and not re.fullmatch(rb"-?[0-9]{1,16}", kept.value):
        return Rejected(Conflict.code, f"the value of {command.key!r} is no whole number")
    number = command.amount + (int(kept.value) if kept else 0)
    if not command.at_least <= number <= command.at_most:
        return Sum(None, table.index)
    return _write(table, command.key, b"%d" % number, command.ttl_ms) or Sum(number, table.index)


def delete_values(table: Table, keys: list[str]) -> Done:
    """Delete values."""
    present = [key for key in keys if table.values.get(key, table.wall_now_ms)]
    _remove(table, present)
    return Done(bool(present), table.index)


def remove_ended(table: Table) -> None:
    """Remove values whose time is up, as many as one entry may."""
    left = limits.DUE_PER_ENTRY_MAX
    while keys := table.values.due(table.wall_now_ms, left):
        _remove(table, keys)
        left -= len(keys)


def _remove(table: Table, keys: list[str]) -> None:
    for key in keys:
        table.values.remove(key)
        table.mix_text(key)
        table.work += 3
        table.may_pause()


def _write(table: Table, key: str, value: bytes, ttl_ms: int) -> Rejected | None:
    values = table.values
    old, new = values.by_key.get(key), KeptValue(key, value, ttl_ms, table.index, table.wall_now_ms)
    count = len(values.by_key) + (old is None)
    size_bytes = values.size_bytes + new.size_bytes - (old.size_bytes if old else 0)
    if count > limits.VALUES_KEPT_MAX or size_bytes > limits.VALUE_BYTES_KEPT_MAX:
        text = (
            f"the cluster keeps {len(values.by_key)} values of {values.size_bytes} bytes, and no "
            "more: keep them for a shorter time (Celery's result_expires), or store fewer results"
        )
        return Rejected(QueueFull.code, text, limits.RETRY_AFTER_MS)
    values.put(new)
    table.mix(crc32c(key.encode()), crc32c(value), new.ends_at_ms)
    table.written.append(key)
    table.work += 10
    return None
