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
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Final
from urllib.parse import quote, urlencode

from raftq.cli.certificates import CA_DAYS, CertifiedKey, new_ca, new_node
from raftq.client.transport.urls import UrlParts, parse_url
from raftq.common.addresses import address_text
from raftq.common.directories import create_directory, sync_directory
from raftq.common.text_files import decode_text, read_settings
from raftq.protocol.auth.credentials import new_token, token_hash
from raftq.protocol.auth.grants import Grant, patterns_of, roles_of

PORTS: Final = {"native": 7601, "http": 7611, "peer": 7621}
SETTINGS_FILE: Final = "node/node.toml"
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
        **{f"{name}/ca.crt": ca.certificate for name in ("node", *_CLIENTS)},
        **_certificate_files(ca, "n1", host),
        **_url_files(urls, "n1", {"n1": host}),
        SETTINGS_FILE: settings.encode(),  # A node cannot start before this last file exists.
    }
    for name, mode in (("", 0o750), ("node", 0o700), ("admin", 0o700), ("app", 0o755)):
        create_directory(path / name, mode)
        (path / name).chmod(mode)  # Docker creates the directories that it mounts.
    for name in ("node", "admin"):
        os.chown(path / name, node_uid, -1)
    write_files(path, files)
    (path / "n1.toml").symlink_to(SETTINGS_FILE)  # The unit raftqd@n1 reads this name.
    sync_directory(path)


class HostDirectory:
    """An existing directory. Arguments named `members` map each node id to its host.

    Raises:
        ValueError: The files were edited in a way that cannot be applied to other hosts.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._text = decode_text((path / SETTINGS_FILE).read_bytes())
        self._settings = read_settings(self._text)
        self.node_id: Final = str(self._settings.get("node_id"))
        self.cluster_setting: Final = str(self._settings.get("cluster"))
        self._ca = CertifiedKey((path / "node/ca.crt").read_bytes(), (path / "ca.key").read_bytes())
        self._urls = {name: parse_url(f"{path}/{name}") for name in _URL_FILES}

    def archive(self, node: str, members: Mapping[str, str]) -> bytes:
        """Return a tar archive of this directory, adapted to another member."""
        replacements = self.member_files(node, members)
        replacements |= _certificate_files(self._ca, node, members[node])
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w") as archive:
            for path in [self._path, *sorted(self._path.rglob("*"))]:
                name = str(path.relative_to(self._path))
                if name.endswith(".tar"):  # An archive for another host.
                    continue
                if name == f"{self.node_id}.toml":
                    name = f"{node}.toml"
                entry = archive.gettarinfo(path, str(Path(self._path.name, name)))
                content = replacements.get(name) or (path.read_bytes() if entry.isfile() else b"")
                entry.size = len(content)
                archive.addfile(entry, io.BytesIO(content))
        return buffer.getvalue()

    def member_files(self, node: str, members: Mapping[str, str]) -> dict[str, bytes]:
        """Return the settings file and the URL files for `node`, derived from this host's."""
        cluster = ",".join(f"{id_}={address_of(host, 'peer')}" for id_, host in members.items())
        # With `join`, a member that has lost its data can never create a second cluster.
        changes = {"node_id": node, "cluster": cluster, "join": "true"}
        for listener, port in PORTS.items():
            # This host's address is replaced by that of `node`. A wildcard suits every host.
            own = address_of(members[self.node_id], listener)
            for key in (listener, f"advertise_{listener}"):
                value = self._settings.get(key)
                if value == own:
                    changes[key] = address_of(members[node], listener)
                elif value not in (None, f"0.0.0.0:{port}", f"[::]:{port}"):
                    raise ValueError(f"{key} is {value!r}; expected 0.0.0.0:{port} or {own}")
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


def _certificate_files(ca: CertifiedKey, node: str, host: str) -> dict[str, bytes]:
    """A certificate that expired before the CA's key next to it would only add an outage."""
    issued = new_node(ca, node, [host], CA_DAYS, datetime.now(UTC))
    return {"node/node.crt": issued.certificate, "node/node.key": issued.key}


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
