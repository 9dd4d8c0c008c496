"""Read a node's settings. Flags override the environment, the file and the defaults, in order.

On loopback, the machine's users are trusted. On any other address, peers need mutual TLS and
clients need API tokens, unless `insecure` declares that the network is protected in another way.
"""

import argparse
import difflib
import re
import socket
from collections.abc import Iterator, Mapping, Sequence
from importlib.metadata import version
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, cast

from raftq.common.addresses import Address, address_text, mask_url_tokens
from raftq.common.paths import expand_home
from raftq.common.text_files import decode_text, read_settings
from raftq.node.settings import SETTINGS, BadSetting, NodeConfig
from raftq.server.access.cross_site import CrossSitePolicy

_KEYS: Final = {setting.key: setting for setting in SETTINGS}
_CONFIG_VARIABLE: Final = "RAFTQ_CONFIG"
WAIT_VARIABLE: Final = "RAFTQ_WAIT_AFTER"
_OTHER_PROGRAMS: Final = re.compile(
    "RAFTQ_(ADDRESSES|TOKEN|TOKEN_FILE|TLS_CA|APP|HEALTH_FILE|COMPOSE"  # Clients and workers.
    "|IMAGE|BASE|PUBLISH|SECRETS|PORT_PREFIX|BACKUPS|BACKUP_EVERY|BACKUP_KEEP"  # Docker Compose.
    "|MEMORY_LIMIT"  # Docker Compose and install.sh.
    "|MUTATION|CHAOS_.*"  # `raftq chaos`.
    "|(.*_)?(SERVICE_(HOST|PORT.*)|PORT(_[0-9].*)?))"  # Kubernetes services named raftq….
)


class ConfigError(Exception):
    """A setting is invalid or missing."""


def read_config(arguments: Sequence[str], environment: Mapping[str, str]) -> NodeConfig:
    """Return the configuration from command-line arguments and the environment.

    Raises:
        ConfigError: A setting is invalid or missing.
        SystemExit: `--help`, `--version` or an unknown flag was given.
    """
    flags = vars(_parser().parse_args(arguments))
    for name in unknown_variables(environment):
        key = name.removeprefix("RAFTQ_").lower()
        if close := difflib.get_close_matches(key, [*_KEYS, "config"], 1, cutoff=0.75):
            raise ConfigError(f"{name} is not a setting; did you mean RAFTQ_{close[0].upper()}?")
    path = flags.pop("config") or environment.get(_CONFIG_VARIABLE)
    from_file = _read_file(Path(path)) if path else {}
    values: dict[str, Any] = {}
    for setting in SETTINGS:
        if flags[setting.key] is not None:
            text, source = flags[setting.key], f"from {setting.flag}"
        elif setting.variable in environment:
            text, source = environment[setting.variable], f"from {setting.variable}"
        elif setting.key in from_file:
            text, source = from_file[setting.key], f"from {path}"
        elif setting.default is not None:
            continue  # `NodeConfig` has the parsed default.
        else:
            raise ConfigError(
                f"{setting.key} is missing: set {setting.flag}, {setting.variable} or "
                f"{setting.key} in the configuration file. {setting.text}"
            )
        try:
            values[setting.key] = setting.parse(text)
        except OSError as error:
            raise ConfigError(f"{setting.key} is {text!r} ({source}): {error.strerror}") from None
        except BadSetting as error:
            raise ConfigError(
                f"{setting.key} is {mask_url_tokens(text)!r} ({source}); expected {error}"
            ) from None
    if path:
        values.setdefault("restart_file", Path(f"{expand_home(path).resolve()}.restart"))
    config = NodeConfig(**values)
    _validate(config)
    return config


def _validate(config: NodeConfig) -> None:
    """Reject an unlisted node, a partly set group of TLS settings, and an unsafe configuration."""
    if config.node_id not in config.cluster:
        members = ", ".join(config.cluster)
        raise ConfigError(
            f"node_id is {config.node_id!r}, which is not in cluster ({members}); expected one "
            "of the ids in cluster"
        )
    for keys in (
        ("peer_tls_ca", "peer_tls_cert", "peer_tls_key"),
        ("client_tls_cert", "client_tls_key"),
    ):
        missing = [key for key in keys if getattr(config, key) is None]
        if missing and len(missing) < len(keys):
            raise ConfigError(f"{missing[0]} is missing: {', '.join(keys)} must be set together")
    if not config.insecure:
        for exposure, advice in exposures(config):  # Only the first one is reported.
            raise ConfigError(
                f"{exposure}, which is not loopback, and {advice}, or pass --insecure if the "
                "network is protected in another way; see docs/operating/security.md"
            )


def unknown_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the `RAFTQ_` variables that are neither settings nor used by a known program."""
    known = {_CONFIG_VARIABLE, WAIT_VARIABLE, *(setting.variable for setting in SETTINGS)}
    ours = (name for name in environment if name.startswith("RAFTQ_"))
    return [name for name in ours if name not in known and not _OTHER_PROGRAMS.fullmatch(name)]


def _read_file(path: Path) -> dict[str, str]:
    try:
        content = read_settings(decode_text(expand_home(path).read_bytes()))
    except (OSError, ValueError) as error:
        raise ConfigError(f"config is {str(path)!r}, which cannot be read: {error}") from None
    values: dict[str, str] = {}
    for key, value in content.items():
        if key not in _KEYS:
            close = difflib.get_close_matches(key, _KEYS, 1)
            advice = (
                f"did you mean {close[0]}?" if close else f"expected one of: {', '.join(_KEYS)}"
            )
            raise ConfigError(f"{path} has an unknown setting {key!r}; {advice}")
        values[key] = _as_text(key, value)
    return values


def _as_text(key: str, value: object) -> str:
    """Convert a TOML value to the string that the equivalent flag would have."""
    if key == "cluster" and isinstance(value, dict):
        members = cast("dict[str, object]", value)
        return ",".join(f"{node}={address}" for node, address in members.items())
    if key == "http_allowed_hosts" and isinstance(value, list):
        return ",".join(map(str, cast("list[object]", value)))
    return str(value).lower() if isinstance(value, bool) else str(value)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="raftqd",
        description="Run one node of a raftq cluster. Every setting can also be set in the "
        "environment (RAFTQ_NODE_ID, …) or in a TOML file.",
        allow_abbrev=False,
    )
    parser.add_argument("--version", action="version", version=f"raftqd {version('raftq')}")
    parser.add_argument("--config", metavar="FILE", help="A TOML file with settings.")
    for setting in SETTINGS:
        default = f" (default {setting.default})" if setting.default else ""
        text = setting.text + default
        if setting.is_switch:
            parser.add_argument(
                setting.flag, nargs="?", const="true", metavar="true|false", help=text
            )
        else:
            parser.add_argument(setting.flag, metavar=setting.key.upper(), help=text)
    return parser


_PEER_ADVICE = (
    "anybody who reaches that address could read, forge and delete every task. Set peer_tls_ca, "
    "peer_tls_cert and peer_tls_key (`raftq certs new` creates them)"
)
_CLIENT_ADVICE = (
    "anybody who reaches that address could use every queue. Set tokens_file (`raftq token new` "
    "creates its lines)"
)


def is_loopback(address: Address) -> bool:
    """Return whether an address is loopback. Names other than localhost are not resolved."""
    host = address[0].partition("%")[0]
    if host == "localhost":
        return True
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return False


def cross_site_policy(config: NodeConfig) -> CrossSitePolicy:
    """Return which hosts and origins the node accepts over HTTP while it has no tokens.

    Beyond loopback, clients use names that the node cannot know, such as those of Kubernetes
    services. There the `Host` header is checked only if the operator lists the names.
    """
    return CrossSitePolicy(
        config.http_allowed_hosts,
        (config.advertised_addresses["http"], address_text(config.http), socket.gethostname()),
        checks_host=is_loopback(config.http) or bool(config.http_allowed_hosts),
    )


def exposures(config: NodeConfig) -> Iterator[tuple[str, str]]:
    """Yield each unauthenticated address that is not loopback, with advice on securing it."""
    if config.peer_tls_ca is None and not is_loopback(config.peer):
        yield f"peer is {address_text(config.peer)}", _PEER_ADVICE
    for key, address in (("native", config.native), ("http", config.http)):
        if config.tokens_file is None and not is_loopback(address):
            yield f"{key} is {address_text(address)}", _CLIENT_ADVICE


def sends_tokens_in_the_clear(config: NodeConfig) -> bool:
    """Return whether clients send their tokens over a network without TLS."""
    is_local = is_loopback(config.native) and is_loopback(config.http)
    return config.tokens_file is not None and config.client_tls_cert is None and not is_local
