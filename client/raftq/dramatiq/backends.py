"""Dramatiq's results and rate limits as values of the cluster."""

from collections.abc import Callable
from math import inf
from typing import Any

from dramatiq.rate_limits import RateLimiterBackend
from dramatiq.results import ResultBackend, ResultMissing, ResultTimeout
from dramatiq.results.backend import DEFAULT_TIMEOUT

from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.outages import until_done
from raftq.dramatiq.outages import noting_outage
from raftq.protocol import limits


class RaftqResultBackend(ResultBackend):
    """For the middleware `Results`; `url` is the broker's, the other options are Dramatiq's."""

    def __init__(self, url: str = "", **options: Any) -> None:
        super().__init__(**options)
        self.url = ClusterUrl.parse(url)

    def get_result(self, message: Any, *, block: bool = False, timeout: int | None = None) -> Any:
        wait_ms = DEFAULT_TIMEOUT if timeout is None else timeout
        stored = _awaited(self.url, self.build_message_key(message), wait_ms if block else 0)
        if stored is None:
            raise (ResultTimeout if block else ResultMissing)(message)
        return self.unwrap_result(self.encoder.decode(stored))

    def _store(self, message_key: str, result: Any, ttl: int) -> None:
        name, stored = self.url.name(message_key), self.encoder.encode(result)
        until_done(lambda: self.url.client.set_value(name, stored, ttl=ttl / 1_000))


class RaftqRateLimiterBackend(RateLimiterBackend):
    """For rate limiters, barriers and the middleware `GroupCallbacks`; `url` is the broker's."""

    def __init__(self, url: str = "") -> None:
        self.url = ClusterUrl.parse(url)

    @noting_outage()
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
        """Count in one second of a window; take it back if others filled the window meanwhile."""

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

    @noting_outage()
    def wait_notify(self, key: str, ttl: int) -> None:
        self.url.client.set_value(self.url.name(key), b"", ttl=ttl / 1_000)

    @noting_outage()
    def _add(self, key: str, amount: int, ttl_ms: int, **bounds: int) -> bool:
        name = self.url.name(key)
        return self.url.client.add_to_value(name, amount, ttl=ttl_ms / 1_000, **bounds) is not None


@noting_outage()
def _awaited(url: ClusterUrl, key: str, wait_ms: float) -> bytes | None:
    name = url.name(key)
    while True:
        found = url.client.values(name, wait=max(min(wait_ms, limits.WAIT_MS_MAX), 0) / 1_000)
        wait_ms -= limits.WAIT_MS_MAX
        if found or wait_ms <= 0:
            return found.get(name)
