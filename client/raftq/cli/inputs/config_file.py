"""Read the connection settings of the command line.

The configuration file is `./raftq.toml` or, if that does not exist, `raftq/config.toml` in the
user's configuration directory. Options override the environment, which overrides the file. Only the
command line reads the file, so that an App behaves the same in any working directory.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, cast

from raftq.cli.inputs.config_location import find
from raftq.client.arguments.error_messages import did_you_mean
from raftq.client.transport.credentials import (
    DEFAULT_ADDRESSES,
    TLS_CA_VARIABLE,
    TOKEN_FILE_VARIABLE,
    TOKEN_VARIABLE,
    ClientCredentials,
    client_credentials,
    credentials,
    first_ca,
    read_token_file,
)
from raftq.client.transport.urls import SYSTEM_CA, UrlParts, is_url_file, parse_url
from raftq.common.text_files import NotUtf8, decode_text, read_settings
from raftq.protocol.errors import InvalidRequest

ADDRESSES_VARIABLE: Final = "RAFTQ_ADDRESSES"
KEYS: Final = {
    "addresses": 'Any nodes: `"host:port,host:port"`, a list of `"host:port"`, a URL such as '
    '`"raftq://:TOKEN@host:port"`, or the path of a file with a URL, such as `"./host.url"`.',
    "token_file": "A file with the token that `raftq token new` printed.",
    "tls_ca": 'A file with the CA that signed the nodes\' certificates, or `"system"`; turns TLS '
    "on.",
    "app": 'The App of `raftq call`, such as `"mail:app"`.',
}
"""The description of each key, for the reference."""
_FILE_BYTES_MAX: Final = 65_536
_SECRETS: Final = ("token", "password", "secret")


@dataclass(frozen=True, slots=True)
class SourcedValue:
    """The value of a setting and the place where it was set."""

    value: str | None
    origin: str


@dataclass(frozen=True, slots=True)
class ClientSettings:
    """The settings for connecting to a cluster. They never display the token."""

    addresses: SourcedValue
    token_file: SourcedValue
    tls_ca: SourcedValue
    url: UrlParts
    """The parsed addresses, with their address map."""
    url_token: str = field(default="", repr=False)
    """The token of the cluster URL, if no other token overrides it."""

    def dial_settings(self, environment: Mapping[str, str]) -> ClientCredentials:
        """Return what a direct connection to a node needs, or raise InvalidRequest."""
        return credentials(*self.credentials(environment), self.url.address_map)

    def credentials(self, environment: Mapping[str, str]) -> tuple[str | None, str | None]:
        """Return (token, tls_ca). Raises InvalidRequest if the token file cannot be read."""
        tls_ca = self.tls_ca.value or first_ca(self.url.tls_ca, environment.get(TLS_CA_VARIABLE))
        if self.url_token:
            return self.url_token, tls_ca
        if self.token_file.origin in (TOKEN_VARIABLE, TOKEN_FILE_VARIABLE):
            return client_credentials(environment)[0], tls_ca
        if not self.token_file.value:
            return None, tls_ca
        setting = f"{self.token_file.origin}: token_file"
        return read_token_file(self.token_file.value, setting) or None, tls_ca


def client_settings(option: str, environment: Mapping[str, str]) -> ClientSettings:
    """Resolve the settings from `--address` (`option`), the environment and the file.

    A token and a CA belong to one cluster. If the file lists addresses, its token and CA apply only
    to them, so a command that is sent elsewhere does not leak the token. The token and CA of a URL
    override other settings from the same source or a weaker one.

    Raises:
        InvalidRequest: The URL or the file is malformed. The message names the source.
    """
    path = find(environment)
    from_file = {} if path is None else read(path)
    where = str(path)
    given = option or environment.get(ADDRESSES_VARIABLE, "")
    if given:
        origin = ADDRESSES_VARIABLE if given == environment.get(ADDRESSES_VARIABLE) else "--address"
        addresses = SourcedValue(given, origin)
        from_file = {} if "addresses" in from_file else from_file
    elif "addresses" in from_file:
        addresses = SourcedValue(from_file["addresses"], where)
    else:
        addresses = SourcedValue(DEFAULT_ADDRESSES, "default")
    try:
        url = parse_url(addresses.value or "")
    except InvalidRequest as error:
        raise InvalidRequest(f"{addresses.origin}: {error.message}") from None
    if url.token or url.options or url.prefix or is_url_file(addresses.value or ""):
        addresses = SourcedValue(",".join(url.hosts), addresses.origin)
    in_url = f"the URL in {addresses.origin}"
    token_file = _chosen(from_file.get("token_file"), where, environment, TOKEN_FILE_VARIABLE)
    if environment.get(TOKEN_VARIABLE, "").strip():
        token_file = SourcedValue(None, TOKEN_VARIABLE)
    url_token = ""
    if url.token and (given or token_file.origin not in (TOKEN_VARIABLE, TOKEN_FILE_VARIABLE)):
        token_file, url_token = SourcedValue(None, in_url), url.token
    tls_ca = _chosen(from_file.get("tls_ca"), where, environment, TLS_CA_VARIABLE)
    if url.tls_ca and given:
        tls_ca = SourcedValue(url.tls_ca, in_url)
    elif url.tls_ca and path is not None and tls_ca.origin != TLS_CA_VARIABLE:
        tls_ca = SourcedValue(
            url.tls_ca if url.tls_ca == SYSTEM_CA else _resolve(path, url.tls_ca), in_url
        )
    return ClientSettings(addresses, token_file, tls_ca, url, url_token)


def app_of(environment: Mapping[str, str]) -> str | None:
    """Return the App that the environment or the file names."""
    path = find(environment)
    return environment.get("RAFTQ_APP") or (read(path).get("app") if path else None)


def _chosen(
    from_file: str | None, where: str, environment: Mapping[str, str], variable: str
) -> SourcedValue:
    if environment.get(variable):
        return SourcedValue(environment[variable], variable)
    return SourcedValue(None, "default") if from_file is None else SourcedValue(from_file, where)


def read(path: Path) -> dict[str, str]:
    """Read and validate a file. Paths in it are relative to the file's directory."""
    try:
        with path.open("rb") as file:
            text = decode_text(file.read(_FILE_BYTES_MAX))
        values = read_settings(text)
    except (OSError, NotUtf8) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise InvalidRequest(f"{path} cannot be read: {reason}") from None
    except ValueError as error:
        raise InvalidRequest(f"{path} is not valid TOML: {error}") from None
    return {key: _checked(key, value, path, text) for key, value in values.items()}


def _checked(key: str, value: object, path: Path, text: str) -> str:
    where = f"{path}, line {_line(key, text)}"
    if key not in KEYS:
        raise InvalidRequest(f"{where}: {_unknown(key)}")
    shown = repr(value)
    if key == "addresses" and isinstance(value, list):
        listed = cast("list[object]", value)
        if all(isinstance(item, str) for item in listed):
            value = ",".join(map(str, listed))
            shown = repr(value)
    if not isinstance(value, str) or not value.strip():
        kind = "a string or a list of strings" if key == "addresses" else "a string"
        if not isinstance(value, str) and re.search("['\"]", shown):  # A string may be a token.
            shown = "a list or a table"
        raise InvalidRequest(f"{where}: {key} is {shown}; it must be {kind}")
    if key == "addresses":
        if is_url_file(value):  # It is read only if it is used, because it may not exist yet.
            return _resolve(path.absolute(), value)
        try:
            parse_url(value).addresses()
        except InvalidRequest as error:
            raise InvalidRequest(f"{where}: addresses: {error.message}") from None
        return value
    if key == "app" or (key == "tls_ca" and value == SYSTEM_CA):
        return value
    return _resolve(path, value)


def _resolve(path: Path, name: str) -> str:
    """Resolve a file name relative to the directory of the configuration file."""
    return os.path.normpath(path.parent / os.path.expanduser(name))


def _unknown(key: str) -> str:
    if key in _SECRETS:
        return f"there is no key {key!r}: put the token in its own file and set token_file"
    known = ", ".join(KEYS)
    return f"there is no key {key!r}{did_you_mean(key, KEYS)}; expected one of {known}"


def _line(key: str, text: str) -> int:
    """Return the number of the line that sets a key, which tomllib does not report."""
    pattern = re.compile(rf"\s*\[*\s*[\"']?{re.escape(key)}\b")
    lines = text.splitlines()
    return next((number for number, line in enumerate(lines, 1) if pattern.match(line)), 1)
