"""The configuration directory that `raftq host` maintains; docs/operating/one-host.md lists it.

Each kind of program has a subdirectory with only its own secrets, which a container can mount. The
directories control access, and the clients' files are readable by all, because a container may run
under any user id. All hosts have the CA's key, so that any of them can replace a lost one.
"""

import io
import os
import re
import tarfile
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlencode

from raftq.cli.hosts.certificates import (
    CA_DAYS,
    CertifiedKey,
    certificates_in,
    hosts_in,
    new_ca,
    new_node,
)
from raftq.client.transport.urls import UrlParts, parse_url
from raftq.common.addresses import address_text, parse_address
from raftq.common.directories import create_directory, sync_directory
from raftq.common.text_files import decode_text, read_settings
from raftq.protocol.auth.credentials import new_token, token_hash
from raftq.protocol.auth.grants import Grant, patterns_of, roles_of

PORTS: Final = {"native": 7601, "http": 7611, "peer": 7621}
SETTINGS_FILE: Final = "node/node.toml"
CERTIFICATE_FILE: Final = "node/node.crt"
CA_FILES: Final = ("app/ca.crt", "admin/ca.crt", "node/ca.crt")
"""The node's copy comes last, so that a CA that the node trusts is in the clients' copies too."""
_ROLES: Final = {"admin": "admin", "app": "work", "dashboard": "operate"}
_CLIENTS: Final = ("admin", "app")
_URL_FILES: Final = [f"{name}/{kind}.url" for name in _CLIENTS for kind in ("cluster", "compose")]
_COMPOSE_SERVICE: Final = "raftqd"
_FIRST_SETTINGS: Final = """\
node_id = "n1"
cluster = "n1={peer}"
native = "0.0.0.0:7601"
http = "0.0.0.0:7611"
peer = "0.0.0.0:7621"
peer_tls_ca = "{node}/ca.crt"
peer_tls_cert = "{node}/node.crt"
peer_tls_key = "{node}/node.key"
client_tls_cert = "{node}/node.crt"
client_tls_key = "{node}/node.key"
tokens_file = "{node}/tokens"
"""


def address_of(host: str, listener: str) -> str:
    return address_text((host, PORTS[listener]))


def create(path: Path, host: str, node_uid: int) -> None:
    """Write the directory of a new cluster's only host. Raises ValueError for an invalid host."""
    ca = new_ca(datetime.now(UTC))
    tokens = {name: new_token() for name in _ROLES}
    grants = [
        Grant(name, token_hash(tokens[name]), roles_of(role), patterns_of("*"))
        for name, role in _ROLES.items()
    ]
    settings = _FIRST_SETTINGS.format(peer=address_of(host, "peer"), node=path / "node")
    urls = {name: UrlParts((), tokens[Path(name).parent.name], "", {}) for name in _URL_FILES}
    files = {
        "ca.key": ca.key,
        "dashboard.token": f"{tokens['dashboard']}\n".encode(),
        "node/tokens": "".join(f"{grant.line}\n" for grant in grants).encode(),
        **dict.fromkeys(CA_FILES, ca.certificate),
        **_certificate_files(ca, "n1", [host]),
        **_url_files(urls, "n1", {"n1": host}),
        SETTINGS_FILE: settings.encode(),  # A node cannot start before this last file exists.
    }
    _write_first_host(path, files, node_uid)


def _write_first_host(path: Path, files: Mapping[str, bytes], node_uid: int) -> None:
    for name, mode in (("", 0o750), ("node", 0o700), ("admin", 0o700), ("app", 0o755)):
        create_directory(path / name, mode)
        (path / name).chmod(mode)  # Docker creates the directories that it mounts.
    for name in ("node", "admin"):
        os.chown(path / name, node_uid, -1)
    write_files(path, files)
    for link in path.glob("*.toml"):
        if link.is_symlink() and link.samefile(path / SETTINGS_FILE):
            link.unlink()
    (path / "n1.toml").symlink_to(SETTINGS_FILE)  # The unit raftqd@n1 reads this name.
    sync_directory(path)


class HostDirectory:
    """An existing directory. Arguments named `members` map each node id to its host.

    Raises:
        ValueError: The files were edited in a way that cannot be applied to other hosts.
    """

    def __init__(self, path: Path) -> None:
        self.path: Final = path
        self._text = decode_text((path / SETTINGS_FILE).read_bytes())
        self._settings = read_settings(self._text)
        self.node_id: Final = str(self._settings.get("node_id"))
        self.members: Final = _hosts_in_setting(self._settings.get("cluster", ""))
        """The hosts in the `cluster` setting, which may be outdated except for this host's."""
        self.ca: Final = CertifiedKey(
            (path / "node/ca.crt").read_bytes(), (path / "ca.key").read_bytes()
        )
        self._urls = {name: parse_url(f"{path}/{name}") for name in _URL_FILES}

    def certificate_files(
        self, names: Sequence[str] = (), ca: CertifiedKey | None = None
    ) -> dict[str, bytes]:
        """Return a new key and certificate for this host's node, with these additional `names`."""
        return _certificate_files(ca or self.ca, self.node_id, [*self._names(), *names])

    def _names(self) -> list[str]:
        """Running clients may use any name of the current certificate, so all of them are kept."""
        names = [host for node, host in self.members.items() if node == self.node_id]
        with suppress(OSError, ValueError):  # A renewal replaces a missing or damaged file.
            current, *_ = certificates_in((self.path / CERTIFICATE_FILE).read_bytes()).values()
            names += hosts_in(current)
        return names

    def make_first_host(self, host: str, node_uid: int) -> None:
        """Turn this directory into that of a new cluster's only host, with the same credentials."""
        files = {
            **_certificate_files(self.ca, "n1", [host, *self._names()]),
            **self._adapted("n1", {"n1": host}, join="false"),
        }
        _write_first_host(self.path, files, node_uid)

    def moved_files(self, members: Mapping[str, str]) -> dict[str, bytes]:
        """Return the files that change when this host has the address that is in `members`."""
        certificate = self.certificate_files([members[self.node_id]])
        return certificate | self._adapted(self.node_id, members)

    def request_restart(self) -> None:
        """Replace the node's default `restart_file`."""
        write_files(self.path, {f"{SETTINGS_FILE}.restart": b""})

    def archive(self, node: str, members: Mapping[str, str]) -> bytes:
        """Return a tar archive of this directory, adapted to another member."""
        replacements = self.member_files(node, members)
        replacements |= _certificate_files(self.ca, node, [members[node]])
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w") as archive:
            for path in [self.path, *sorted(self.path.rglob("*"))]:
                name = str(path.relative_to(self.path))
                if name.endswith(".tar"):  # An archive for another host.
                    continue
                if name == f"{self.node_id}.toml":
                    name = f"{node}.toml"
                entry = archive.gettarinfo(path, str(Path(self.path.name, name)))
                content = replacements.get(name) or (path.read_bytes() if entry.isfile() else b"")
                entry.size = len(content)
                archive.addfile(entry, io.BytesIO(content))
        return buffer.getvalue()

    def member_files(self, node: str, members: Mapping[str, str]) -> dict[str, bytes]:
        """Return the settings file and the URL files for `node`, derived from this host's."""
        # With `join`, a member that has lost its data can never create a second cluster.
        return self._adapted(node, members, join="true")

    def _adapted(self, node: str, members: Mapping[str, str], **settings: str) -> dict[str, bytes]:
        cluster = ",".join(f"{id_}={address_of(host, 'peer')}" for id_, host in members.items())
        changes = {"node_id": node, "cluster": cluster, **settings}
        own_hosts = {members.get(self.node_id), self.members.get(self.node_id)}
        for listener, port in PORTS.items():
            # This host's address is replaced by that of `node`. A wildcard suits every host.
            own = sorted(address_of(host, listener) for host in own_hosts if host)
            for key in (listener, f"advertise_{listener}"):
                value = self._settings.get(key)
                if value in own:
                    changes[key] = address_of(members[node], listener)
                elif value not in (None, f"0.0.0.0:{port}", f"[::]:{port}"):
                    expected = " or ".join([f"0.0.0.0:{port}", *own])
                    raise ValueError(f"{key} is {value!r}; expected {expected}")
        return {SETTINGS_FILE: self._edited(changes), **_url_files(self._urls, node, members)}

    def _edited(self, changes: Mapping[str, str]) -> bytes:
        """Return the node's settings with some replaced. Other lines and comments are kept."""
        other_lines = re.sub(rf"(?m)^[ \t]*({'|'.join(changes)})[ \t]*=.*\n?", "", self._text)
        text = "".join(f'{key} = "{value}"\n' for key, value in changes.items()) + other_lines
        try:
            read_settings(text)
        except ValueError:
            raise ValueError(f'write each of {", ".join(changes)} as one line, key = "…"') from None
        return text.encode()


def _hosts_in_setting(cluster: str | Mapping[str, str]) -> dict[str, str]:
    pairs = re.findall("([^,=]+)=([^,]+)", cluster) if isinstance(cluster, str) else cluster.items()
    return {node.strip(): parse_address(peer.strip())[0] for node, peer in pairs}


def _certificate_files(ca: CertifiedKey, node: str, hosts: Sequence[str]) -> dict[str, bytes]:
    """A certificate that expired before the CA's key next to it would only add an outage."""
    issued = new_node(ca, node, hosts, CA_DAYS, datetime.now(UTC))
    return {CERTIFICATE_FILE: issued.certificate, "node/node.key": issued.key}


def _url_files(
    urls: Mapping[str, UrlParts], node: str, members: Mapping[str, str]
) -> dict[str, bytes]:
    """Return the content of each URL file on the host of `node`, updated to list all members."""
    addresses = ",".join(address_of(host, "native") for host in members.values())
    # A firewall often keeps containers from reaching the published ports of their own host.
    address_map = ",".join(
        f"{address_of(members[node], listener)}={address_of(_COMPOSE_SERVICE, listener)}"
        for listener in ("native", "http")
    )
    files: dict[str, bytes] = {}
    for name, url in urls.items():
        options = {**url.options, "tls_ca": "ca.crt"}
        if name.endswith("compose.url"):
            options["address_map"] = address_map
        base = f"raftq://:{quote(url.token, safe='')}@{addresses}/{url.prefix}".rstrip("/")
        files[name] = f"{base}?{urlencode(options, safe=':=,[]')}\n".encode()
    return files


def write_files(directory: Path, files: Mapping[str, bytes]) -> None:
    """Replace each file atomically, because running programs read them."""
    for name, content in files.items():
        path = directory / name
        descriptor, temporary = tempfile.mkstemp(dir=path.parent)  # Its mode is 0o600.
        with os.fdopen(descriptor, "wb") as file:
            if path.name == "node.key":  # Only the owner of its directory may read it.
                os.fchown(descriptor, path.parent.stat().st_uid, -1)
            elif path.parent != directory:  # The subdirectory controls access.
                os.fchmod(descriptor, 0o644)
            file.write(content)
            file.flush()
            os.fsync(descriptor)
        os.replace(temporary, path)
        sync_directory(path.parent)
