"""A client's API token, TLS settings and address map, and the variables that provide them.

No command has a flag for the token, because arguments appear in shell histories and are visible to
every user of the host.
"""

import logging
import os
import ssl
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache
from typing import Final, TypeVar

from raftq.client.transport.urls import SYSTEM_CA, FileToken, UrlParts, parse_url
from raftq.common.addresses import Address
from raftq.common.paths import expand_home
from raftq.common.text_files import BYTE_ORDER_MARK, NotUtf8, content_lines, decode_text
from raftq.protocol.added_fields import CLIENT_NAME_SUFFIX
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.versions import NATIVE_PROTOCOL_VERSION

_log = logging.getLogger(__name__)
T = TypeVar("T")


@dataclass(slots=True)
class ClientCredentials:
    token: str | None = field(default=None, repr=False)
    tls: ssl.SSLContext | None = None
    address_map: Mapping[Address, Address] = field(default_factory=dict[Address, Address])

    def target(self, address: Address) -> Address:
        """Return where to connect for a node's address. TLS still verifies the original host."""
        return self.address_map.get(address, address)

    def hello_params(self, name: str) -> list[object]:
        """Return the parameters of the handshake of a client with this name."""
        if isinstance(self.token, FileToken):
            self.token = _reread(self.token)
        token = [] if self.token is None else [str(self.token)]
        return [NATIVE_PROTOCOL_VERSION, f"{name}{CLIENT_NAME_SUFFIX}", *token]

    def current_addresses(self) -> list[Address]:
        """Return the nodes that the token's URL file lists now, and adopt its address map."""
        url = _reread_url(self.token) if isinstance(self.token, FileToken) else None
        if url is None:
            return []
        self.address_map = {**url.address_map, **self.address_map}
        return url.addresses()


def _reread(token: FileToken) -> str:
    """Return the file's current token, or the previous one while the file is being replaced."""
    if token.hosts:  # The file contains a cluster URL, not only a token.
        url = _reread_url(token)
        return token if url is None else url.token
    with suppress(InvalidRequest):
        if os.path.isfile(token.path):  # A pipe can be read only once.
            return read_token_file(token.path, "the token file") or token
    return token


def _reread_url(token: FileToken) -> UrlParts | None:
    """Return the URL in a token's file, unless it is unreadable or now names another cluster."""
    with suppress(InvalidRequest):
        url = parse_url(token.path) if os.path.isfile(token.path) else None
        if url and url.token and set(url.hosts) & set(token.hosts):  # It is the same cluster.
            return url
    return None


def first_ca(*settings: T | None) -> T | str | None:
    """Return the first CA that is set. Without one, an empty setting is kept for its warning."""
    return next(filter(None, settings), "" if "" in settings else None)


@cache
def _warn_once_of_empty_ca() -> None:
    _log.warning(
        "TLS is off, because tls_ca or RAFTQ_TLS_CA is empty; set it to a CA file or 'system', or "
        "remove it if the cluster has no TLS"
    )


def credentials(
    token: str | None,
    tls_ca: "str | os.PathLike[str] | None",
    address_map: Mapping[Address, Address] | None = None,
) -> ClientCredentials:
    """Validate a token and load a CA file or "system"; raise InvalidRequest if either is
    invalid."""
    if token and token.startswith(BYTE_ORDER_MARK):
        token = token[1:]
    if token is not None and not (token.isascii() and token.isprintable() and " " not in token):
        # Do not quote the token: even a malformed one is a secret.
        raise InvalidRequest("the token has invalid characters; check that it was copied exactly")
    if tls_ca == "":
        _warn_once_of_empty_ca()
    tls = _tls(tls_ca) if tls_ca else None
    return ClientCredentials(token or None, tls, address_map or {})


def _tls(tls_ca: "str | os.PathLike[str]") -> ssl.SSLContext:
    try:
        if tls_ca == SYSTEM_CA:
            return ssl.create_default_context()
        return ssl.create_default_context(cafile=expand_home(tls_ca))
    except OSError as error:
        raise InvalidRequest(f"tls_ca is {str(tls_ca)!r}, which cannot be used: {error}") from None


DEFAULT_ADDRESSES: Final = "127.0.0.1:7601,127.0.0.1:7602,127.0.0.1:7603"
"""The addresses of the nodes that `raftq dev` starts."""
TOKEN_VARIABLE: Final = "RAFTQ_TOKEN"
TOKEN_FILE_VARIABLE: Final = "RAFTQ_TOKEN_FILE"
TLS_CA_VARIABLE: Final = "RAFTQ_TLS_CA"
_TOKEN_FILE_BYTES_MAX: Final = 4_096


def default_addresses(environment: Mapping[str, str]) -> str:
    """Return the cluster of a program that names none: RAFTQ_ADDRESSES, or else `raftq dev`."""
    return environment.get("RAFTQ_ADDRESSES") or DEFAULT_ADDRESSES


def client_credentials(environment: Mapping[str, str]) -> tuple[str | None, str | None]:
    """Return (token, tls_ca) from the environment. RAFTQ_TOKEN overrides RAFTQ_TOKEN_FILE.

    Raises:
        InvalidRequest: The token file cannot be read.
    """
    token = environment.get(TOKEN_VARIABLE, "").removeprefix(BYTE_ORDER_MARK).strip()
    path = environment.get(TOKEN_FILE_VARIABLE, "")
    if not token and path:
        token = read_token_file(path, TOKEN_FILE_VARIABLE)
    return token or None, environment.get(TLS_CA_VARIABLE)


def url_credentials(url: UrlParts, environment: Mapping[str, str]) -> tuple[str | None, str | None]:
    """Return (token, tls_ca) from a URL, with `client_credentials` as the fallback."""
    token = url.token or client_credentials(environment)[0]
    return token, first_ca(url.tls_ca, environment.get(TLS_CA_VARIABLE))


def read_token_file(name: str, setting: str) -> str:
    """Return the token in a file, or raise InvalidRequest that names `setting`."""
    try:
        path = expand_home(name)
        with path.open("rb") as file:
            lines = content_lines(decode_text(file.read(_TOKEN_FILE_BYTES_MAX)))
        return FileToken.of("\n".join(line for _, line in lines), path)
    except (OSError, NotUtf8) as error:
        raise InvalidRequest(f"{setting} is {name!r}, which cannot be read: {error}") from None
