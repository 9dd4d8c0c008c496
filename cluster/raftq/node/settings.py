"""The table of node settings, from which flags, variables, file keys and docs are derived."""
# ruff: noqa: RUF009  # `_setting` returns a dataclass field.

import re
from collections.abc import Callable
from dataclasses import MISSING, dataclass, field, fields
from pathlib import Path
from typing import Final, TypeVar, cast

from raftq.common.addresses import Address, address_text, parse_address
from raftq.common.paths import expand_home
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import NAME_PATTERN
from raftq.server.access.cross_site import ANY_HOST, authority_of

T = TypeVar("T")
_EVERYWHERE: Final = ("0.0.0.0", "::")


class BadSetting(ValueError):
    """A value is invalid. The message describes what was expected."""


def _name(text: str) -> str:
    if not re.match(NAME_PATTERN, text):
        raise BadSetting("1 to 128 letters, digits, dots, dashes or underscores")
    return text


def _path(text: str) -> Path:
    if not text:
        raise BadSetting("a path")
    return expand_home(text)


def _address(text: str) -> Address:
    try:
        return parse_address(text)
    except InvalidRequest:
        raise BadSetting("host:port with a port from 1 to 65535, such as 127.0.0.1:7601") from None


def _existing_file(text: str) -> Path:
    path = expand_home(text)
    if not path.is_file():
        raise BadSetting("a file that exists, or nothing")
    return path


def _yes_or_no(text: str) -> bool:
    return _one_of("true", "false")(text) == "true"


def _hosts(text: str) -> tuple[str, ...]:
    hosts: list[str] = []
    for entry in text.replace(",", " ").split():
        host = entry if entry == ANY_HOST else authority_of(entry)
        if host is None:
            raise BadSetting("hosts separated by commas, such as queue.example.org,localhost:8080")
        hosts.append(host)
    return tuple(hosts)


def parse_members(text: str) -> dict[str, Address]:
    allowed = (
        "the ids and peer addresses of all members, this one included, such as "
        f"n1=127.0.0.1:7621,n2=127.0.0.1:7622,n3=127.0.0.1:7623 (1 to {limits.MEMBERS_MAX} of them)"
    )
    entries = [entry.strip().partition("=") for entry in text.split(",")]
    try:
        members = {_name(node): _address(address) for node, _, address in entries}
    except BadSetting:
        raise BadSetting(allowed) from None
    has_repeated_id = len(members) < len(entries)
    if has_repeated_id or len(members) > limits.MEMBERS_MAX:
        raise BadSetting(allowed)
    if len(set(members.values())) < len(members):
        raise BadSetting(f"distinct addresses: {allowed}")
    return members


def _number(low: int, high: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        # The digits are bounded because `int` limits them.
        if not re.fullmatch("[0-9]{1,18}", text) or not low <= int(text) <= high:
            raise BadSetting(f"a whole number from {low} to {high}")
        return int(text)

    return parse


def _one_of(*allowed: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        text = text.strip().lower()
        if text not in allowed:
            raise BadSetting(" or ".join(allowed))
        return text

    return parse


@dataclass(frozen=True, slots=True)
class Setting:
    """One setting with its parser and description. A setting without a default is required."""

    key: str
    parse: Callable[[str], object]
    text: str
    default: str | None = None

    @property
    def is_switch(self) -> bool:
        """Whether the flag without a value means `true`."""
        return self.parse is _yes_or_no

    @property
    def flag(self) -> str:
        return "--" + self.key.replace("_", "-")

    @property
    def variable(self) -> str:
        return "RAFTQ_" + self.key.upper()


def _setting(parse: Callable[[str], T], text: str, default: str | None = None) -> T:
    """Declare a field of `NodeConfig`. The default is written as an operator would write it."""
    value = MISSING if default is None else parse(default)
    return cast(T, field(default=value, metadata={"setting": (parse, text, default)}))


def _optional(parse: Callable[[str], T], text: str) -> T | None:
    """Declare a field that is None if its setting is missing or empty."""
    return _setting(lambda given: parse(given) if given else None, text, default="")


def _switch(text: str) -> bool:
    return _setting(_yes_or_no, text, default="false")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    node_id: str = _setting(_name, "The id of this node. It must never change.")
    data_dir: Path = _setting(_path, "The data directory. It is created if necessary.")
    native: Address = _setting(
        _address, "The listen address for native clients.", default="127.0.0.1:7601"
    )
    http: Address = _setting(_address, "The listen address for HTTP.", default="127.0.0.1:7611")
    peer: Address = _setting(
        _address, "The listen address for the other nodes.", default="127.0.0.1:7621"
    )
    advertise_native: Address | None = _optional(
        _address,
        "The address given to clients instead of `native`. By default, a node that "
        "listens on 0.0.0.0 advertises the host of its peer address.",
    )
    advertise_http: Address | None = _optional(
        _address, "The address given to clients instead of `http`."
    )
    cluster: dict[str, Address] = _setting(
        parse_members, "The peer addresses of all members: `id=host:port,…`."
    )
    election_timeout_ms: int = _setting(
        _number(100, 60_000),
        "A follower starts an election when it receives nothing from the leader for one "
        "to two times this long.",
        default="500",
    )
    snapshot_entries: int = _setting(
        _number(10, 10_000_000),
        "The number of log entries between snapshots.",
        default=str(limits.SNAPSHOT_AFTER_ENTRIES),
    )
    drain_timeout_ms: int = _setting(
        _number(0, 600_000),
        "The time a stopping node has to transfer leadership and finish its requests.",
        default="10000",
    )
    log_level: str = _setting(
        _one_of("debug", "info", "warning", "error"), "The minimum log level.", default="info"
    )
    log_format: str = _setting(
        _one_of("auto", "json", "text"),
        "`auto` is text on a terminal and JSON lines elsewhere.",
        default="auto",
    )
    peer_tls_ca: Path | None = _optional(
        _existing_file,
        "The CA that signed all nodes' certificates, in PEM. Together with "
        "`peer_tls_cert` and `peer_tls_key`, it enables mutual TLS between nodes.",
    )
    peer_tls_cert: Path | None = _optional(
        _existing_file, "This node's certificate, which names it as `raftq://node/ID`."
    )
    peer_tls_key: Path | None = _optional(_existing_file, "The private key of `peer_tls_cert`.")
    client_tls_cert: Path | None = _optional(
        _existing_file,
        "The certificate for native and HTTP clients. Setting it makes TLS mandatory.",
    )
    client_tls_key: Path | None = _optional(_existing_file, "The private key of `client_tls_cert`.")
    tokens_file: Path | None = _optional(
        _existing_file,
        "The accepted API tokens, as lines from `raftq token new`. It is reloaded when it changes.",
    )
    metrics_open: bool = _switch(
        "Serve `/metrics` without a token. The metrics include queue names."
    )
    http_allowed_hosts: tuple[str, ...] = _setting(
        _hosts,
        "The proxies and aliases through which a node without tokens accepts HTTP requests, as "
        "`host` or `host:port` separated by commas. `*` turns off the check of the `Host` header.",
        default="",
    )
    join: bool = _switch(
        "Wait to be added to an existing cluster with `raftq cluster add`. It only "
        "applies when the data directory is created."
    )
    insecure: bool = _switch(
        "Allow addresses other than loopback without `peer_tls_*` or `tokens_file`."
    )
    expect_data: bool = _switch("Do not start if the data directory is empty.")
    started_file: Path | None = _optional(
        _path,
        "A marker file on a different volume from the data. The first start creates it, "
        "and `expect_data` is on while it exists.",
    )
    restart_file: Path | None = _optional(
        _path,
        "When this file is created or touched, the node drains and restarts with its current "
        "settings. It defaults to the configuration file's real path with `.restart` appended.",
    )
    log_file: Path | None = _optional(
        _path, "Log to this file instead of stderr. It can be rotated."
    )
    history_days: int = _setting(
        _number(0, limits.HISTORY_MS_MAX // limits.DAY_MS),
        "How long finished tasks stay in the history, unless their queue has its own retention. "
        "0 switches the history off.",
        default="7",
    )
    history_mib: int = _setting(
        _number(1, 10_000_000),
        "The size limit of the history in MiB. The most frequent tasks are removed first.",
        default="1024",
    )

    @property
    def advertised_addresses(self) -> dict[str, str]:
        """The addresses of this node that are given to clients."""
        return {
            "native": self._advertised(self.advertise_native, self.native),
            "http": self._advertised(self.advertise_http, self.http),
        }

    def _advertised(self, advertised: Address | None, bound: Address) -> str:
        """Return a listener's public address. A wildcard host is replaced by the peer host."""
        host, port = bound
        if host in _EVERYWHERE:
            host = self.cluster[self.node_id][0]
        return address_text(advertised or (host, port))


SETTINGS: Final = [Setting(each.name, *each.metadata["setting"]) for each in fields(NodeConfig)]
"""Every setting of a node, in the order of the documentation."""
