"""Warnings for the settings of Celery's Redis backend that have no effect on raftq."""

import warnings
from collections.abc import Mapping
from typing import Any, Final

from celery.app.defaults import DEFAULTS

_ADDRESS: Final = "specify the nodes in the URL"
_TOKEN: Final = "specify a token in the URL or in RAFTQ_TOKEN"
_TIMEOUT: Final = "set `timeout` in the URL"
_CONNECTIONS: Final = "the client manages its own connections"
IGNORED_SETTINGS: Final = {
    "redis_host": _ADDRESS,
    "redis_port": _ADDRESS,
    "redis_db": "specify a prefix as the path of the URL",
    "redis_username": _TOKEN,
    "redis_password": _TOKEN,
    "redis_backend_credential_provider": _TOKEN,
    "redis_backend_use_ssl": "TLS is off unless you set `tls_ca` in the URL or RAFTQ_TLS_CA",
    "redis_socket_timeout": _TIMEOUT,
    "redis_socket_connect_timeout": _TIMEOUT,
    "redis_retry_on_timeout": _TIMEOUT,
    "redis_max_connections": _CONNECTIONS,
    "redis_socket_keepalive": _CONNECTIONS,
    "redis_backend_health_check_interval": _CONNECTIONS,
    "redis_client_name": _CONNECTIONS,
}
"""Each setting, with what to do instead."""
TRANSPORT_OPTIONS: Final = ("global_keyprefix", "result_chord_ordered", "retry_policy")
"""The keys of `result_backend_transport_options` that are implemented."""
_ARGUMENTS: Final = ("host", "port", "db", "password", "max_connections", "connection_pool")
_warned: Final[set[str]] = set()


def warn_once(message: str) -> None:
    """Warn once per process, even if a program creates many apps or resets the warning filters."""
    if message not in _warned:
        _warned.add(message)
        warnings.warn(message, UserWarning, stacklevel=2)


def warn_about_ignored(conf: Any, arguments: Mapping[str, Any]) -> None:
    """Warn about each setting, transport option and constructor argument that has no effect."""
    ignored = {
        name: advice
        for name, advice in IGNORED_SETTINGS.items()
        if conf.get(name) not in (None, DEFAULTS.get(name))
    }
    for name in conf.get("result_backend_transport_options") or ():
        if name not in TRANSPORT_OPTIONS:
            advice = f"the supported options are {', '.join(TRANSPORT_OPTIONS)}"
            ignored[f"result_backend_transport_options[{name!r}]"] = advice
    for name in _ARGUMENTS:
        if arguments.get(name) is not None:
            ignored[f"the argument {name!r}"] = IGNORED_SETTINGS.get(f"redis_{name}", _CONNECTIONS)
    for name, advice in ignored.items():
        warn_once(f"the raftq result backend ignores {name}: {advice}")
