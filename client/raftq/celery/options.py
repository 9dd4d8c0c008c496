"""Validates kombu's options. Each one takes effect or causes one warning per process."""

import re
import warnings
from collections.abc import Mapping
from dataclasses import dataclass, replace
from hashlib import blake2b
from typing import Any, Final, Self

from raftq.client.arguments.error_messages import did_you_mean
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.protocol.limits import PRIORITY_MAX

_STRATEGIES: Final = ("round_robin", "priority", "sorted")
_IMPLEMENTED: Final = (
    *("body_encoding", "deadletter_queue", "first_priority", "global_keyprefix"),
    *("priority_steps", "queue_order_strategy"),
    # kombu's Connection reads these, and its Producer copies its retry policy into the options.
    *("max_retries", "interval_start", "interval_step", "interval_max", "retry_errors"),
    *("connect_retries_timeout", "errback", "callback"),
)
_FIXED: Final = {
    "ack_emulation": (True, "messages are always leased until they are acknowledged"),
    "confirm_publish": (True, "every publish is confirmed"),
    "fanout_patterns": (False, "fanout exchanges ignore routing keys; use a topic exchange"),
    "fanout_prefix": (True, "the prefix in the URL always applies to fanout exchanges"),
    "retry_on_timeout": (True, "requests are always retried until the `timeout` in the URL"),
}
"""Options for which raftq has only one behaviour, with the value that describes it."""
_WITHOUT_EFFECT: Final = {
    name: reason
    for reason, names in {
        "live workers extend their leases, and `lease` in the URL applies to dead workers": (
            "visibility_timeout unacked_restore_limit unacked_restore_interval "
            "unacked_restore_throttle unacked_mutex_expire"
        ),
        "it names keys in Redis": "sep unacked_key unacked_index_key unacked_mutex_key",
        "set `timeout` in the URL instead": "socket_timeout socket_connect_timeout",
        "each process shares one client, which manages its own connections": (
            "socket_keepalive socket_keepalive_options max_connections health_check_interval "
            "client_name reauth_check_interval"
        ),
        "the cluster delivers messages without polling": "polling_interval",
        "list the nodes in the URL, and the client finds the leader": (
            "master_name min_other_sentinels sentinel_kwargs sentinel_fanout_compat"
        ),
    }.items()
    for name in names.split()
}
KNOWN_OPTIONS: Final = frozenset({*_IMPLEMENTED, *_FIXED, *_WITHOUT_EFFECT})
_CONNECTION_OPTIONS: Final = {
    "ssl": "set `tls_ca` in the URL to use TLS",
    "userid": "the token identifies the client",
    "login_method": "the token identifies the client",
    "credential_provider": "set the token in the URL or in RAFTQ_TOKEN",
    "port": "write the port after each host in the URL",
    "virtual_host": "write a prefix in the URL, such as raftq://HOST/PREFIX",
}
_warned: Final[set[str]] = set()


class IgnoredOptionWarning(UserWarning):
    """A kombu option or argument has no effect on raftq."""


def warn_ignored(what: str, reason: str = "it is not supported") -> None:
    """Warn that something has no effect, unless this process has already done so."""
    if what not in _warned:
        _warned.add(what)
        warnings.warn(f"raftq ignores {what}: {reason}", IgnoredOptionWarning, stacklevel=2)


def warn_of_arguments(kind: str, arguments: Mapping[str, Any] | None, *supported: str) -> None:
    """Warn of each unsupported argument of a queue, exchange, binding or consumer."""
    for name in arguments or ():
        if name not in supported:
            warn_ignored(f"the {kind} argument {name!r}")


def warn_of_connection_options(connection: Any) -> None:
    """Warn of the arguments of `kombu.Connection` that the URL replaces."""
    for name, reason in _CONNECTION_OPTIONS.items():
        # After a failover, kombu fills these in from the next URL.
        is_from_url = connection.alt and name in ("userid", "port", "virtual_host")
        if getattr(connection, name, None) not in (None, False, "", "/") and not is_from_url:
            warn_ignored(f"the connection option {name!r}", reason)


@dataclass(frozen=True)
class TransportOptions:
    """The transport options that raftq implements; see docs/reference/compatibility.md."""

    first_priority: int = PRIORITY_MAX
    priority_steps: tuple[int, ...] = ()
    queue_order_strategy: str = "round_robin"
    global_keyprefix: str = ""

    @classmethod
    def parse(cls, given: Mapping[str, Any]) -> Self:
        for name, value in given.items():
            _warn_if_ignored(name, value)
        strategy = given.get("queue_order_strategy") or "round_robin"
        if strategy not in _STRATEGIES:
            expected = f"expected one of {', '.join(_STRATEGIES)}"
            warn_ignored(f"the queue_order_strategy {strategy!r}", expected)
            strategy = "round_robin"
        first = given.get("first_priority", PRIORITY_MAX)
        if first not in (0, PRIORITY_MAX):
            warn_ignored(f"the first_priority {first!r}", "expected 0 or 9")
        is_for_redis = given.get("priority_steps") or strategy == "priority"
        if is_for_redis and "first_priority" not in given:
            warn_ignored(
                "Redis's order of priorities, which the transport options suggest",
                "9 runs first; set the transport option first_priority to 0 as on Redis, or to 9",
            )
        steps = tuple(sorted(given.get("priority_steps") or ()))
        return cls(first, steps, strategy, given.get("global_keyprefix") or "")

    def prefixed(self, url: ClusterUrl) -> ClusterUrl:
        """Return the URL with `global_keyprefix` appended to its prefix."""
        if not self.global_keyprefix:
            return url
        word = re.sub(r"[^A-Za-z0-9_-]", "-", self.global_keyprefix)
        if word != self.global_keyprefix:  # The hash keeps "a:" and "a/" apart.
            word += blake2b(self.global_keyprefix.encode(), digest_size=4).hexdigest()
        return replace(url, prefix=f"{url.prefix}.{word}" if url.prefix else word)

    def cluster_priority(self, priority: Any) -> int:
        """Convert a message's priority to the cluster's scale, on which 0 runs first."""
        try:
            level = min(max(int(priority), 0), PRIORITY_MAX)
        except TypeError, ValueError:
            level = 0
        if steps := self.priority_steps:
            rounded_down = max((step for step in steps if step <= level), default=steps[0])
            level = min(max(rounded_down, 0), PRIORITY_MAX)
        return level if self.first_priority == 0 else PRIORITY_MAX - level


def _warn_if_ignored(name: str, value: Any) -> None:
    what = f"the transport option {name!r}"
    if name in _WITHOUT_EFFECT:
        warn_ignored(what, _WITHOUT_EFFECT[name])
    elif name in _FIXED and value != _FIXED[name][0]:
        warn_ignored(what, _FIXED[name][1])
    elif name not in KNOWN_OPTIONS:
        warn_ignored(what, f"it is unknown{did_you_mean(str(name), sorted(KNOWN_OPTIONS))}")
