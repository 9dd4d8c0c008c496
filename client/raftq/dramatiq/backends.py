"""Dramatiq's results and rate limits, on the cluster's key-value store."""

import logging
from collections.abc import Callable
from math import inf
from typing import Any

from dramatiq.rate_limits import RateLimiterBackend
from dramatiq.results import ResultBackend, ResultMissing, ResultTimeout
from dramatiq.results.backend import DEFAULT_TIMEOUT
from dramatiq.results.result import wrap_exception

from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.outages import until_done
from raftq.dramatiq.failures import reporting_failure, until_continued
from raftq.protocol import limits
from raftq.protocol.errors import PayloadTooLarge
from raftq.protocol.replies import LeasedTask
from raftq.protocol.result_keys import default_keys, pointer_key

_log = logging.getLogger(__name__)


class RaftqResultBackend(ResultBackend):
    """A backend for Dramatiq's `Results` middleware.

    If a result is too large or cannot be encoded, `get_result` raises `ResultFailure`.

    Example:
        broker.add_middleware(Results(backend=RaftqResultBackend("raftq://127.0.0.1:7601")))

    Args:
        url: The cluster URL, as for `RaftqBroker`.
        options: The options of Dramatiq's `ResultBackend`, such as `namespace` and `encoder`.
    """

    def __init__(self, url: str = "", **options: Any) -> None:
        super().__init__(**options)
        self.url = ClusterUrl.parse(url)

    def get_result(self, message: Any, *, block: bool = False, timeout: int | None = None) -> Any:
        wait_ms = DEFAULT_TIMEOUT if timeout is None else timeout
        stored = _awaited(self.url, self.build_message_key(message), wait_ms if block else 0)
        if stored is None:
            raise (ResultTimeout if block else ResultMissing)(message)
        return self.unwrap_result(self.encoder.decode(stored))

    def store_result(self, message: Any, result: Any, ttl: int) -> None:
        self._point_to_result(message, ttl)
        super().store_result(message, result, ttl)

    def store_exception(self, message: Any, exception: Exception, ttl: int) -> None:
        self._point_to_result(message, ttl)
        super().store_exception(message, exception, ttl)

    @reporting_failure()
    def _point_to_result(self, message: Any, ttl: int) -> None:
        """Store a result's custom key under the message id, so that erasing the task finds it."""
        task = getattr(message, "task", None)
        key = self.url.name(self.build_message_key(message))
        if not isinstance(task, LeasedTask):
            return  # The message is not from a raftq queue.
        if key not in default_keys(task.queue, message.actor_name, message.message_id):
            pointer = pointer_key(message.message_id)
            until_done(lambda: self.url.client.set_result(pointer, key.encode(), ttl=ttl / 1_000))

    @reporting_failure()
    def _store(self, message_key: str, result: Any, ttl: int) -> None:
        try:
            stored = self.encoder.encode(result)
            if len(stored) > limits.VALUE_BYTES_MAX:
                raise PayloadTooLarge(
                    f"the result takes {len(stored)} bytes; at most {limits.VALUE_BYTES_MAX} are "
                    "kept: store it elsewhere and return a reference"
                )
        except Exception as error:
            # Dramatiq would only log the exception, and the caller would wait for its timeout.
            _log.error("a result cannot be stored, so its caller receives this error: %r", error)
            stored = self.encoder.encode(wrap_exception(error))
        name = self.url.name(message_key)
        until_done(lambda: self.url.client.set_result(name, stored, ttl=ttl / 1_000))


class RaftqRateLimiterBackend(RateLimiterBackend):
    """A backend for rate limiters, barriers and `GroupCallbacks`. `url` is as for `RaftqBroker`.

    Example:
        mutex = ConcurrentRateLimiter(RaftqRateLimiterBackend(), "report", limit=1)
    """

    def __init__(self, url: str = "") -> None:
        self.url = ClusterUrl.parse(url)

    @reporting_failure()
    def add(self, key: str, value: int, ttl: int) -> bool:
        client, name = self.url.client, self.url.name(key)
        is_new = client.set_value(name, b"%d" % value, ttl=ttl / 1_000, if_absent=True)
        if is_new:  # A barrier of this name may have been cleared before.
            client.delete_values(self.url.name(f"{key}@events"))
        return is_new

    def incr(self, key: str, amount: int, maximum: int, ttl: int) -> bool:
        return self._add(key, amount, ttl, at_most=maximum)

    def decr(self, key: str, amount: int, minimum: int, ttl: int) -> bool:
        return self._add(key, -amount, ttl, at_least=minimum)

    def incr_and_sum(
        self, key: str, keys: Callable[[], list[str]], amount: int, maximum: int, ttl: int
    ) -> bool:
        """Increment one second of a window, and undo that if others have filled the window
        since."""

        def of_other_seconds() -> int:
            found = self.url.client.values([self.url.name(each) for each in keys() if each != key])
            return sum(map(int, found.values()))

        before = of_other_seconds()
        if not self._add(key, amount, ttl, at_most=maximum - before):
            return False
        after = of_other_seconds()
        if after <= before or self._add(key, 0, ttl, at_most=maximum - after):
            return True
        self._add(key, -amount, ttl)
        return False

    def wait(self, key: str, timeout: int | None) -> bool:
        return _awaited(self.url, key, inf if timeout is None else timeout) is not None

    @reporting_failure()
    def wait_notify(self, key: str, ttl: int) -> None:
        until_continued(lambda: self.url.client.set_value(self.url.name(key), b"", ttl=ttl / 1_000))

    @reporting_failure()
    def _add(self, key: str, amount: int, ttl_ms: int, **bounds: int) -> bool:
        add, name, ttl = self.url.client.add_to_value, self.url.name(key), ttl_ms / 1_000
        return until_continued(lambda: add(name, amount, ttl=ttl, **bounds)) is not None


@reporting_failure()
def _awaited(url: ClusterUrl, key: str, wait_ms: float) -> bytes | None:
    name = url.name(key)
    while True:
        found = url.client.values(name, wait=max(min(wait_ms, limits.WAIT_MS_MAX), 0) / 1_000)
        wait_ms -= limits.WAIT_MS_MAX
        if found or wait_ms <= 0:
            return found.get(name)
