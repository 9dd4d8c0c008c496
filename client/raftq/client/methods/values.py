"""Methods for values: what tasks tell each other beside their results."""

from collections.abc import Sequence

from raftq.client.arguments.times import Duration, milliseconds
from raftq.client.methods.base import ClientBase
from raftq.protocol import limits
from raftq.protocol.replies import Done
from raftq.protocol.values import (
    NUMBER_MAX,
    AddToValue,
    DeleteValues,
    SetValue,
    Sum,
    ValueList,
    ValuesCall,
)


class FoundValues(dict[str, bytes]):
    """Values by their keys."""

    index: int = 0
    """Whoever gives it as `after` misses no newer value."""


class ValueMethods(ClientBase):
    """Keeps and reads values."""

    async def set_value(
        self,
        key: str,
        value: bytes,
        *,
        ttl: Duration | None,
        if_absent: bool = False,
        timeout: Duration | None = None,
    ) -> bool:
        """Keep a value; return whether it was written.

        Args:
            key: Up to 256 characters.
            value: Up to 8 MiB.
            ttl: For how long; None is until it is deleted.
            if_absent: Leave a value that is there as it is.
            timeout: For this call.

        Raises:
            QueueFull: The cluster keeps as many values as it can.
        """
        call = SetValue(key, _ttl_ms(ttl), value, if_absent)
        return (await self._call(call, Done, timeout)).is_changed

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
        """Add to a counter, which begins at 0, and keep it for `ttl` from now.

        Returns:
            The sum; None if it would be out of the bounds, and nothing changed.

        Raises:
            Conflict: The value is no decimal number.
        """
        call = AddToValue(key, amount, _ttl_ms(ttl), at_least, at_most)
        return (await self._call(call, Sum, timeout)).number

    async def delete_values(
        self, keys: str | Sequence[str], *, timeout: Duration | None = None
    ) -> None:
        """Delete the values that these keys have."""
        left = _listed(keys)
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
        """Return the values that these keys have.

        Args:
            keys: Any number.
            after: Only those written since an earlier answer, whose `index` this is.
            wait: How long to wait until one of the first thousand has one; five minutes at most.
            timeout: For this call, on top of `wait`.
        """
        found, left, wait_ms = FoundValues(), _listed(keys), milliseconds(wait)
        while some := left[: limits.VALUES_PER_CALL_MAX]:
            page = await self._call(ValuesCall(some, after, wait_ms), ValueList, timeout)
            found.update((each.key, each.value) for each in page.values)
            found.index, wait_ms = found.index or page.index, 0
            del left[: page.keys_read]
        return found


def _listed(keys: str | Sequence[str]) -> list[str]:
    return [keys] if isinstance(keys, str) else list(keys)


def _ttl_ms(ttl: Duration | None) -> int:
    return 0 if ttl is None else max(milliseconds(ttl), 1)
