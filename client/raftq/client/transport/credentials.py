"""A client's API token, TLS settings and address map, and the variables that provide them.

No command has a flag for the token, because arguments appear in shell histories and are visible to
every user of the host.

A client rereads its token, URL and CA files before each new connection. A changed URL file applies
at once if it shares a host with its previous content. Otherwise the cluster has moved, or the file
now names another one. Its addresses are then tried like advertised ones, provided that it has the
same token or lists a known member, and it applies once a node there reports the known cluster id.
"""

import logging
import os
import ssl
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, TypeVar

from raftq.client.transport.urls import (
    SYSTEM_CA,
    FileToken,
    FollowedUrl,
    UrlParts,
    parse_url,
    read_lines,
)
from raftq.common.addresses import Address
from raftq.common.asyncio_internals import running_loop
from raftq.common.paths import expand_home
from raftq.common.text_files import BYTE_ORDER_MARK, NotUtf8
from raftq.protocol.added_fields import CLIENT_NAME_SUFFIX
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.versions import NATIVE_PROTOCOL_VERSION

if TYPE_CHECKING:
    from raftq.client.transport.credential_files import BackgroundReader, CaFile

_log = logging.getLogger(__name__)
T = TypeVar("T")
REREAD_SECONDS: Final = 0.25
"""How often the URL file is read while calls fail."""


class _KnownCluster(Protocol):
    """The part of `identity.ClusterIdentity` that decides whether new addresses are followed."""

    cluster_id: str
    advertised: frozenset[Address]


class _PossibleMove(NamedTuple):
    """The content of a URL file that applies if one of its nodes reports this cluster id."""

    url: UrlParts
    cluster_id: str


class ClientCredentials:
    __slots__ = (
        "_identity",
        "_move",
        "_own_map",
        "_reader",
        "address_map",
        "ca_file",
        "is_snapshot",
        "on_admitted",
        "tls",
        "token",
    )

    def __init__(
        self,
        token: str | None = None,
        tls: ssl.SSLContext | None = None,
        address_map: Mapping[Address, Address] | None = None,
        ca_file: "CaFile | None" = None,
        *,
        is_snapshot: bool = False,
    ) -> None:
        self.token = token
        self.tls = tls
        self.address_map: Mapping[Address, Address] = {} if address_map is None else address_map
        self.ca_file = ca_file
        """The source of `tls`, unless that is the system's trust store."""
        self.on_admitted: Callable[[str], None] = lambda _cluster_id: None
        """Called with the cluster id after the handshake of a connection from `for_connection`."""
        self.is_snapshot = is_snapshot
        """Whether these are the values for one connection, which do not follow their files."""
        self._reader: BackgroundReader | None = None
        self._identity: _KnownCluster | None = None
        """The cluster of a client that follows the addresses in its URL file."""
        self._own_map = self.address_map
        """The entries of `address_map` that are not from the URL file, and override it."""
        self._move: _PossibleMove | None = None
        if not is_snapshot and (ca_file or isinstance(token, FileToken)):
            from raftq.client.transport.credential_files import BackgroundReader

            self._reader = BackgroundReader()

    def target(self, address: Address) -> Address:
        """Return where to connect for a node's address. TLS still verifies the original host."""
        return self.address_map.get(address, address)

    def hello_params(self, name: str) -> list[object]:
        """Return the parameters of the handshake of a client with this name.

        Outside an event loop, this rereads the files first. On one, use `for_connection`.
        """
        if running_loop() is None:
            self.reread_blocking()
        token = [] if self.token is None else [str(self.token)]
        return [NATIVE_PROTOCOL_VERSION, f"{name}{CLIENT_NAME_SUFFIX}", *token]

    async def for_connection(self, address: Address) -> "ClientCredentials":
        """Reread the files, and return the credentials for one new connection to an address."""
        if self._reader is None:
            return self
        await self._reader.wait(self._read_files)
        if self.ca_file is not None:
            self.ca_file.log_problem()
        snapshot = ClientCredentials(
            self.token, self.tls, self.address_map, self.ca_file, is_snapshot=True
        )
        if (move := self._move) is not None and address in move.url.addresses():
            snapshot.token, snapshot.address_map = move.url.token, self._map_with(move.url)
            snapshot.on_admitted = partial(self._confirm, move)
        return snapshot

    def reread_blocking(self) -> None:
        if self._reader is not None:
            self._reader.wait_blocking(self._read_files)
            if self.ca_file is not None:
                self.ca_file.log_problem()

    def follow_addresses(self, identity: _KnownCluster) -> None:
        """Follow the addresses and the address map in the token's URL file from now on."""
        token = self.token
        assert isinstance(token, FileToken), "only a token from a URL file has addresses"
        self._identity = identity
        self._own_map = dict(self.address_map.items() - token.url.address_map.items())
        if (followed := token.followed) is not None:
            identity.cluster_id = followed.cluster_id
            latest = FileToken.of(followed.token, token.path, followed.hosts, followed.address_map)
            self._adopt(latest.url)

    def followed_url(self) -> FollowedUrl | None:
        """Return what a client in another process needs to continue following the URL file."""
        if self._identity is None or not isinstance(token := self.token, FileToken):
            return None
        return FollowedUrl(str(token), token.hosts, token.address_map, self._identity.cluster_id)

    def current_addresses(self) -> list[Address]:
        """Return the nodes that the URL file last listed, and reread it in the background."""
        if self._reader is None or not isinstance(token := self.token, FileToken):
            return []
        self._reader.start_if_older(self._read_files, REREAD_SECONDS)
        return token.url.addresses() if token.hosts else []

    def unconfirmed_addresses(self) -> list[Address]:
        """Return the nodes in the URL file that are not yet known to belong to this cluster."""
        move = self._move
        return [] if move is None else move.url.addresses()

    def _read_files(self) -> None:
        """Update the values from their files. This can block, so only `_reader` calls it."""
        if isinstance(token := self.token, FileToken):
            with suppress(InvalidRequest):  # The file is being replaced.
                if os.path.isfile(token.path):  # A pipe can be read only once.
                    if token.hosts:
                        self._on_url_read(parse_url(token.path))
                    else:
                        self.token = read_token_file(token.path, "the token file") or token
        if self.ca_file is not None:
            self.tls = self.ca_file.reload()

    def _on_url_read(self, url: UrlParts) -> None:
        token, identity = self.token, self._identity
        if not url.token or not isinstance(token, FileToken):
            return
        if set(url.hosts) & set(token.hosts):
            self._adopt(url)
        elif (
            identity is not None
            and identity.cluster_id
            and (url.token == token or identity.advertised & set(url.addresses()))
        ):
            self._move = _PossibleMove(url, identity.cluster_id)
        else:
            self._move = None

    def _confirm(self, move: _PossibleMove, cluster_id: str) -> None:
        if cluster_id == move.cluster_id and self._move == move:
            self._adopt(move.url)
            _log.info("the cluster has moved to %s", ",".join(move.url.hosts))

    def _adopt(self, url: UrlParts) -> None:
        if self._identity is not None:
            self.address_map = self._map_with(url)
        self.token, self._move = url.token, None

    def _map_with(self, url: UrlParts) -> dict[Address, Address]:
        return {**url.address_map, **self._own_map}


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
    tls, ca_file = _tls(tls_ca) if tls_ca else (None, None)
    return ClientCredentials(token or None, tls, address_map or {}, ca_file)


def _tls(tls_ca: "str | os.PathLike[str]") -> "tuple[ssl.SSLContext, CaFile | None]":
    try:
        if tls_ca == SYSTEM_CA:
            from raftq.common.tls import client_context

            return client_context(), None
        from raftq.client.transport.credential_files import CaFile

        file = CaFile.at(expand_home(tls_ca).absolute())
    except OSError as error:
        raise InvalidRequest(f"tls_ca is {str(tls_ca)!r}, which cannot be used: {error}") from None
    return file.context, file


DEFAULT_ADDRESSES: Final = "127.0.0.1:7601,127.0.0.1:7602,127.0.0.1:7603"
"""The addresses of the nodes that `raftq dev` starts."""
TOKEN_VARIABLE: Final = "RAFTQ_TOKEN"
TOKEN_FILE_VARIABLE: Final = "RAFTQ_TOKEN_FILE"
TLS_CA_VARIABLE: Final = "RAFTQ_TLS_CA"
_TOKEN_HEAD_BYTES: Final = 4_096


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
        lines = read_lines(path, _TOKEN_HEAD_BYTES, lambda lines: len(lines) == 1)
        return FileToken.of("\n".join(lines), path)
    except (OSError, NotUtf8) as error:
        raise InvalidRequest(f"{setting} is {name!r}, which cannot be read: {error}") from None
