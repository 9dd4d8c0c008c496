"""Commands for the key-value store, and the removal of expired values."""

import re
from typing import Final

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.core.state.effects import ResultsRemoved, ResultWritten
from raftq.core.state.released_results import ReleasedResult
from raftq.core.state.table import Table
from raftq.core.state.values import KeptValue
from raftq.protocol import limits
from raftq.protocol.errors import Conflict, QueueFull
from raftq.protocol.replies import Done, Rejected
from raftq.protocol.values import AddToValue, ReleaseResults, SetResult, SetValue, Sum
from raftq.protocol.versions import Since

_DIGITS_MAX: Final = 16
_NUMBER: Final = re.compile(rb"-?[0-9]{1,%d}" % _DIGITS_MAX)


def set_value(table: Table, command: SetValue) -> Done | Rejected:
    if command.if_absent and table.values.exists(command.key, table.wall_now_ms):
        return Done(False, table.index)
    return _write(table, command.key, command.value, command.ttl_ms) or Done(True, table.index)


def set_result(table: Table, command: SetResult) -> Done | Rejected:
    values = table.values
    if command.if_absent and values.exists(command.key, table.wall_now_ms):
        return Done(False, table.index)
    if rejection := _store(table, command.key, command.value, command.ttl_ms):
        return rejection
    values.add_result(command.key)
    values.first_result_index = values.first_result_index or table.index
    table.mix(table.index)
    unspilled = structs.replace(values.by_key[command.key], value=command.value)
    table.history_events.append(ResultWritten(unspilled))
    return Done(True, table.index)


def release_results(table: Table, command: ReleaseResults) -> Done:
    values, keys = table.values, list[str]()
    for key in values.results:
        index = values.by_key[key].index
        if index > command.through or len(keys) >= limits.DUE_PER_ENTRY_MAX:
            break
        if index > command.after:
            keys.append(key)
            values.released_index = max(values.released_index, index)
    for key in keys:
        _release(table, values.by_key[key])
    return Done(bool(keys), table.index)


def _release(table: Table, kept: KeptValue) -> None:
    result = ReleasedResult(kept.written_at_ms, kept.ttl_ms, _number_of(kept))
    is_early = kept.written_at_ms + result.visible_ms > table.wall_now_ms
    if is_early and table.entry_version >= Since.EARLY_RESULT_RELEASE:
        table.values.released.add(kept.key, result)
        table.work += 5
    _remove(table, [kept.key])


def add_to_value(table: Table, command: AddToValue) -> Sum | Rejected:
    if (before := _counter(table, command.key)) is None:
        return Rejected(Conflict.code, f"the value of {command.key!r} is no whole number")
    number = before + command.amount
    if not command.at_least <= number <= command.at_most:
        return Sum(None, table.index)
    return _write(table, command.key, b"%d" % number, command.ttl_ms) or Sum(number, table.index)


def _counter(table: Table, key: str) -> int | None:
    """Return the number under a key: 0 if it has no value, and None if it has another value."""
    if kept := table.values.get(key, table.wall_now_ms):
        return _number_of(kept)
    released = table.values.released.get(key, table.wall_now_ms)
    return 0 if released is None else released.number


def _number_of(kept: KeptValue) -> int | None:
    if len(kept.value) > len("-") + _DIGITS_MAX:
        return None
    digits = _NUMBER.fullmatch(bytes(kept.value))
    return None if digits is None else int(digits[0])


def delete_values(table: Table, keys: list[str]) -> Done:
    present = [key for key in keys if table.values.exists(key, table.wall_now_ms)]
    for key in present:
        table.values.released.remove(key)
    _remove(table, present)
    _supersede_results(table, keys)
    return Done(bool(present), table.index)


def remove_expired(table: Table) -> None:
    left = limits.DUE_PER_ENTRY_MAX
    while keys := table.values.due(table.wall_now_ms, left):
        _remove(table, keys)
        left -= len(keys)


def _remove(table: Table, keys: list[str]) -> None:
    for key in keys:
        table.values.remove(key)
        table.mix_string(key)
        table.work += 3
        table.may_pause()


def _supersede_results(table: Table, keys: list[str]) -> None:
    """Notify the history, which may hold older results under these keys."""
    if table.values.first_result_index:
        table.history_events.append(ResultsRemoved(keys))


def _write(table: Table, key: str, value: bytes, ttl_ms: int) -> Rejected | None:
    rejection = _store(table, key, value, ttl_ms)
    if rejection is None:
        _supersede_results(table, [key])
    return rejection


def _store(table: Table, key: str, value: bytes, ttl_ms: int) -> Rejected | None:
    values = table.values
    old = values.by_key.get(key)
    count = len(values.by_key) + (old is None)
    size_bytes = values.size_bytes + len(key) + len(value) - (old.size_bytes if old else 0)
    if count > limits.VALUES_KEPT_MAX or size_bytes > limits.VALUE_BYTES_KEPT_MAX:
        text = (
            f"the cluster keeps {len(values.by_key)} values of {values.size_bytes} bytes, and no "
            "more: keep them for a shorter time (Celery's result_expires), or store fewer results"
        )
        return Rejected(QueueFull.code, text, limits.RETRY_AFTER_MS)
    new = KeptValue(key, table.spill(value), ttl_ms, table.index, table.wall_now_ms)
    values.put(new)
    values.released.remove(key)
    table.mix(crc32c(key.encode()), crc32c(value), new.ends_at_ms)
    table.written.append(key)
    table.work += 10
    return None
