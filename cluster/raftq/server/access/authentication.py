"""Bearer-token authentication for both listeners. A node stores only the hashes of tokens.

A tokens file has one `name:sha256-in-hex` line per token, as printed by `raftq token new`. Empty
lines and lines that start with `#` are ignored. A name may appear on several lines, so a client's
new token can be added before its old one is removed.

Failures are counted by listener and reason. The client's address is only logged, at a limited rate,
so unauthenticated clients cannot make any table grow.
"""

import asyncio
import hashlib
import hmac
import logging
import ssl
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

import msgspec
from tornado.httputil import HTTPHeaders, parse_cookie

from raftq.common.text_files import NotUtf8, content_lines, decode_text
from raftq.protocol import limits
from raftq.protocol.auth.credentials import token_hash
from raftq.protocol.auth.grants import ANYBODY, Grant, parse_grant
from raftq.protocol.errors import Forbidden
from raftq.protocol.replies import ListedToken, NodeTokens
from raftq.server.access.cross_site import CrossSitePolicy

_log = logging.getLogger(__name__)

_LOG_INTERVAL_SECONDS: Final = 10.0
_PROBE_PATHS: Final = frozenset({"/livez", "/readyz"})
_STATIC_PATHS: Final = frozenset({"/", "/page/page.js", "/page/page.css"})
"""Other sites may link to these, and a dashboard requests them from other nodes in a failover."""
_OPEN_PATHS: Final = _PROBE_PATHS | _STATIC_PATHS | {"/page/session"}
_METRICS_PATH: Final = "/metrics"
_SCHEME: Final = "bearer "
_FILE_BYTES_MAX: Final = 1 * limits.MIB
_ID_DIGITS: Final = 8
_FINGERPRINT_BYTES: Final = 6
"""A metric's value is a float, which holds an integer of this size exactly."""
MISSING: Final = "this node requires an API token, and none was given"
UNKNOWN: Final = "the token is not known on this node"
_ADVICE: Final = "; create one with `raftq token new` (see docs/operating/security.md)"


class BadTokensFile(ValueError):
    """A tokens file is unusable. The message has the line number, but never the line's content."""


def parse_tokens(text: str) -> tuple[Grant, ...]:
    grants: list[Grant] = []
    for number, line in content_lines(text):
        try:
            grants.append(parse_grant(line))
        except ValueError as error:
            raise BadTokensFile(f"line {number} {error}") from None
    if len(grants) > limits.TOKENS_MAX:
        raise BadTokensFile(f"it has {len(grants)} tokens; at most {limits.TOKENS_MAX} are allowed")
    return tuple(grants)


def _has_expired(grant: Grant) -> bool:
    return grant.expires is not None and grant.expires <= datetime.now(UTC)


class TokenFile:
    """A tokens file that is reloaded when it changes. It must be valid initially."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._seen = file_version(path)
        self._presented_at_ms: dict[str, int] = {}
        self._load()
        self._expired = 0
        self.on_change: list[Callable[[], None]] = []

    def _load(self) -> None:
        # If a token has several lines, the last one applies.
        by_hash = {grant.hash: grant for grant in _read(self._path)}
        listed = {digest: _listed(by_hash[digest]) for digest in sorted(by_hash)}
        self._grants = tuple(by_hash.values())
        self._listed = tuple(listed.values())
        self._fingerprint = _fingerprint(listed)
        self._error = ""
        ids = {token.id for token in self._listed}
        self._presented_at_ms = {id: at for id, at in self._presented_at_ms.items() if id in ids}

    def report(self) -> NodeTokens:
        presented_at_ms = dict(self._presented_at_ms)
        return NodeTokens(_now_ms(), self._fingerprint, self._listed, presented_at_ms, self._error)

    def check(self, token: str | None) -> Grant:
        """Return a token's grant, or raise `Forbidden` if it is missing, unknown or expired."""
        if not token:
            raise Forbidden(MISSING + _ADVICE)
        matched: Grant | None = None
        offered = token_hash(token)
        for grant in self._grants:
            # Compare every line, so that the timing does not reveal which one matches.
            if hmac.compare_digest(grant.hash, offered):
                matched = grant
        if matched is None:
            raise Forbidden(UNKNOWN + _ADVICE)
        if _has_expired(matched):
            self._presented_at_ms[matched.hash[:_ID_DIGITS]] = _now_ms()
            raise Forbidden(f"the token expired on {matched.expires:%Y-%m-%d %H:%M} UTC{_ADVICE}")
        return matched

    def grants(self, grant: Grant) -> bool:
        """Return whether a grant is still in the file and has not expired."""
        return grant in self._grants and not _has_expired(grant)

    def refresh(self, *, force: bool = False) -> None:
        """Reload the file if it has changed, or unconditionally with `force`.

        A missing or malformed file is only logged and reported, so that an editing mistake does not
        lock out every client.
        """
        if self._expired != sum(map(_has_expired, self._grants)):
            self._notify_change()
        stamp = file_version(self._path)
        if stamp == self._seen and not force:
            return
        self._seen = stamp
        try:
            self._load()
        except BadTokensFile as error:
            self._error = str(error)
            _log.error("tokens_file_refused", extra={"path": str(self._path), "error": str(error)})
            return
        _log.info("tokens_file_read", extra={"tokens": len(self._grants)})
        self._notify_change()

    def _notify_change(self) -> None:
        self._expired = sum(map(_has_expired, self._grants))
        for callback in self.on_change:
            callback()


def node_tokens(file: TokenFile | None) -> NodeTokens:
    """Return what a node reports about its tokens file, or about having none."""
    return NodeTokens(_now_ms()) if file is None else file.report()


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _listed(grant: Grant) -> ListedToken:
    return ListedToken(
        grant.name,
        grant.hash[:_ID_DIGITS],
        tuple(sorted({role.value for role in grant.roles})),
        tuple(sorted(set(grant.queues))),
        None if grant.expires is None else int(grant.expires.timestamp()) * 1_000,
    )


def _fingerprint(by_hash: Mapping[str, ListedToken]) -> int:
    """Return a positive digest of tokens. Nodes of different releases compare it."""
    rows = [(digest, x.name, x.roles, x.queues, x.expires_at_ms) for digest, x in by_hash.items()]
    digest = hashlib.sha256(msgspec.json.encode(rows)).digest()
    return 1 + int.from_bytes(digest[:_FINGERPRINT_BYTES])


def file_version(path: Path) -> tuple[int, int, int] | None:
    """Return a value that changes whenever the file is written or replaced."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino


def _read(path: Path) -> tuple[Grant, ...]:
    try:
        with path.open("rb") as file:
            content = file.read(_FILE_BYTES_MAX + 1)
    except OSError as error:
        raise BadTokensFile(f"{path} cannot be read: {error}") from None
    if len(content) > _FILE_BYTES_MAX:
        raise BadTokensFile(f"{path} is larger than {_FILE_BYTES_MAX} bytes")
    try:
        return parse_tokens(decode_text(content))
    except (NotUtf8, BadTokensFile) as error:
        raise BadTokensFile(f"{path}: {error}") from None


@dataclass(frozen=True, slots=True)
class Access:
    """The access control of both listeners. Without `tokens`, every client is accepted."""

    tokens: TokenFile | None = None
    metrics_open: bool = False
    tls: ssl.SSLContext | None = None
    cross_site: CrossSitePolicy = field(default_factory=CrossSitePolicy)
    ca: Path | None = None
    """The CA by which the dashboard verifies the nodes of other groups."""


class Authenticator:
    """Authenticates clients.

    Args:
        count_rejection: Called with the listener and the reason.
    """

    def __init__(self, access: Access, count_rejection: Callable[[str, str], None]) -> None:
        self.tokens: Final = access.tokens
        self.cross_site: Final = access.cross_site
        metrics_paths = [_METRICS_PATH] if access.metrics_open else []
        self._any_host_paths = _PROBE_PATHS.union(metrics_paths)
        self._open_paths = _OPEN_PATHS.union(metrics_paths)
        self._count_rejection = count_rejection
        self._silent_until = 0.0
        self._suppressed = 0

    def authenticate(self, token: str | None, listener: str, host: str) -> Grant:
        """Return a client's grant, or raise `Forbidden` if its token is missing or invalid."""
        if self.tokens is None:
            return ANYBODY
        try:
            return self.tokens.check(token)
        except Forbidden:
            reason = "unknown" if token else "missing"
            self._count_rejection(listener, reason)
            self.log_rejection(listener, f"token {reason}", host)
            raise

    def authenticate_request(self, path: str, authorization: str | None, host: str) -> None:
        """Raise `Forbidden` unless an HTTP request has a valid token or is for a public path.

        `path` is the raw path before routing, so that no route is public by accident.
        """
        if not self.is_open(path):
            self.authenticate(_bearer(authorization), "http", host)

    def reject_foreign_page(self, path: str, headers: Mapping[str, str], client: str) -> None:
        """Reject an HTTP request that may come from a foreign web page.

        A node with tokens needs no such check, because a foreign page has no token.

        Raises:
            Forbidden: The request's host or origin does not belong to this node.
        """
        path = path.partition("?")[0]
        if self.tokens is not None or path in self._any_host_paths:
            return
        if self.cross_site.is_foreign_host(headers.get("Host")):
            reason, what = "foreign_host", f"for the host {headers['Host']!r:.100}"
        elif path not in _STATIC_PATHS and self.cross_site.is_foreign_page(headers):
            origin = headers.get("Origin", "another site")
            reason, what = "foreign_origin", f"from a web page of {origin:.100}"
        else:
            return
        self._count_rejection("http", reason)
        self.log_rejection("http", f"request {what}", client)
        raise Forbidden(
            f"a node without tokens rejects requests {what}; if that is your proxy or another "
            "name of this node, add it to the node's setting http_allowed_hosts"
        )

    def is_open(self, path: str) -> bool:
        return path.partition("?")[0] in self._open_paths

    def grant_of(self, authorization: str | None) -> Grant:
        """Return the grant of an authenticated request, or raise `Forbidden` if it was revoked."""
        return ANYBODY if self.tokens is None else self.tokens.check(_bearer(authorization))

    def is_valid(self, grant: Grant) -> bool:
        return self.tokens is None or self.tokens.grants(grant)

    def log_rejection(self, listener: str, reason: str, host: str) -> None:
        """Log why a client was rejected, at most once per `_LOG_INTERVAL_SECONDS`."""
        now = asyncio.get_running_loop().time()
        if now < self._silent_until:
            self._suppressed += 1
            return
        details = {"listener": listener, "reason": reason, "client": host}
        _log.warning("client_refused", extra={**details, "more_since_last": self._suppressed})
        self._silent_until, self._suppressed = now + _LOG_INTERVAL_SECONDS, 0


def _bearer(authorization: str | None) -> str | None:
    if authorization is None or authorization[: len(_SCHEME)].lower() != _SCHEME:
        return None
    return authorization[len(_SCHEME) :].strip() or None


COOKIE: Final = "raftq_token"
"""The dashboard's session cookie, which holds an API token and is HttpOnly and SameSite."""
DASHBOARD_HEADER: Final = "Raftq-Page"
"""Pages on other ports and sibling hosts can send the cookie too, but cannot add a header."""


def apply_session_cookie(method: str, headers: HTTPHeaders) -> None:
    """Use the cookie as the bearer token of a same-origin read or of a dashboard request."""
    if "Cookie" not in headers or headers.get("Authorization", "").lower().startswith("bearer "):
        return
    token = parse_cookie(headers["Cookie"]).get(COOKIE)
    is_own = headers.get("Sec-Fetch-Site", "none") in ("none", "same-origin")
    if token and is_own and (method in ("GET", "HEAD") or DASHBOARD_HEADER in headers):
        headers["Authorization"] = f"Bearer {token}"
