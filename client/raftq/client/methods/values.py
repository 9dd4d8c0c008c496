"""Methods for the key-value store."""

from collections.abc import Sequence

from raftq.client.arguments.iterables import strings
from raftq.client.arguments.times import Duration, milliseconds
from raftq.client.methods.base import ClientBase
from raftq.protocol import limits
from raftq.protocol.replies import Done
from raftq.protocol.values import (
    NUMBER_MAX,
    AddToValue,
    DeleteValues,
    SetResult,
    SetValue,
    Sum,
    ValueList,
    ValuesCall,
)


class FoundValues(dict[str, bytes]):
    """The values that were found, by key."""

    index: int = 0
    """Pass this as `after` to receive exactly the values that were written since."""


class ValueMethods(ClientBase):
    async def set_value(
        self,
        key: str,
        value: bytes,
        *,
        ttl: Duration | None,
        if_absent: bool = False,
        timeout: Duration | None = None,
    ) -> bool:
        """Store a value, and return whether it was written.

        While the leader is short of disk space or memory, it rejects values over 1 MiB.

        Example:
            >>> client.set_value("greeting", b"hello", ttl="1h")
            True
            >>> client.values(["greeting", "missing"])
            {'greeting': b'hello'}

        Args:
            key: Up to 256 characters.
            value: Up to 8 MiB.
            ttl: How long to keep the value. None keeps it until it is deleted. It may remain
                readable for up to a second longer.
            if_absent: Do not overwrite an existing value. Defaults to False.

        Raises:
            QueueFull: The key-value store is full.
        """
        call = SetValue(key, _ttl_ms(ttl), value, if_absent)
        return (await self._call(call, Done, timeout)).is_changed

    async def set_result(
        self,
        key: str,
        value: bytes,
        *,
        ttl: Duration | None,
        if_absent: bool = False,
        timeout: Duration | None = None,
    ) -> bool:
        """Store a value that may move from the nodes' memory to their history on disk.

        The arguments, the return value and the errors are those of `set_value`, and `values` and
        `delete_values` work as usual. Once the value is two minutes old, `if_absent` and
        `add_to_value` may treat it as missing, so never use this for locks or counters. Nodes of
        an older version keep the value in memory.

        Example:
            >>> client.set_result("report-7", b"42", ttl="1d")
            True
            >>> client.values("report-7")
            {'report-7': b'42'}
        """
        call = SetResult(key, _ttl_ms(ttl), value, if_absent)
        if (reply := await self._call_if_known(call, Done, timeout)) is not None:
            return reply.is_changed
        return await self.set_value(key, value, ttl=ttl, if_absent=if_absent, timeout=timeout)

    async def add_to_value(
        self,
        key: str,
        amount: int,
        *,
        ttl: Duration | None,
        at_least: int = -NUMBER_MAX,
        at_most: int = NUMBER_MAX,
        timeout: Duration | None = None,
    ) -> int | None:
        """Add `amount` to a counter that starts at 0, and keep the counter for `ttl` from now.

        Returns:
            The new sum. If it would be below `at_least` or above `at_most`, nothing changes and the
                result is None.

        Raises:
            Conflict: The stored value is not a decimal number.
        """
        call = AddToValue(key, amount, _ttl_ms(ttl), at_least, at_most)
        return (await self._call(call, Sum, timeout)).number

    async def delete_values(
        self, keys: str | Sequence[str], *, timeout: Duration | None = None
    ) -> None:
        """Delete the values of one or more keys. Missing keys are ignored."""
        left = strings("keys", keys)
        while some := left[: limits.VALUES_PER_CALL_MAX]:
            await self._call(DeleteValues(some), Done, timeout)
            del left[: len(some)]

    async def values(
        self,
        keys: str | Sequence[str],
        *,
        after: int = 0,
        wait: Duration = 0,
        timeout: Duration | None = None,
    ) -> FoundValues:
        """Return the values of those keys that exist.

        Args:
            keys: One key, or any number of them.
            after: Return only values written since the reply with this `index`. Defaults to 0.
            wait: How long to wait until one of the first 1,000 keys has a value, in addition to
                `timeout`. Defaults to 0, and is at most five minutes.
        """
        found, left, wait_ms = FoundValues(), strings("keys", keys), milliseconds(wait)
        while some := left[: limits.VALUES_PER_CALL_MAX]:
            page = await self._call(ValuesCall(some, after, wait_ms), ValueList, timeout)
            found.update((each.key, each.value) for each in page.values)
            found.index, wait_ms = found.index or page.index, 0
            del left[: page.keys_read]
        return found


def _ttl_ms(ttl: Duration | None) -> int:
    return 0 if ttl is None else max(milliseconds(ttl), 1)
