"""Logs why a peer is not connected, with rate limiting."""

import asyncio
import logging
import ssl
from typing import Final

from tornado.iostream import StreamClosedError

from raftq.common.addresses import Address, address_text
from raftq.common.connecting import timeout_reason
from raftq.protocol.errors import InvalidRequest

_log = logging.getLogger(__name__)

_AGAIN_SECONDS: Final = 600.0
"""How long the same reason is not logged again."""
_LOGGED_MAX: Final = 100
"""The most distinct reasons that are logged in that time."""
_UNREACHABLE_SECONDS: Final = 2.0
"""How long dials must fail before that is logged, because nodes do not start simultaneously."""


class LinkLog:
    def __init__(self) -> None:
        self._logged_at: dict[tuple[str, str], float] = {}
        self.rejections: dict[str, str] = {}
        """Why the latest connection with each peer was rejected, if it was."""
        self.silent_peers: set[str] = set()
        """The peers whose link fell silent, and whose new connections are accepted but silent."""

    def linked(self, peer: str) -> None:
        self.rejections.pop(peer, None)
        self.silent_peers.discard(peer)

    def silent(self, peer: str, seconds: int) -> None:
        self.silent_peers.add(peer)
        _log.warning("peer_silent", extra={"peer": peer, "seconds": seconds})

    def rejected(self, peer: str, error: Exception) -> None:
        """Log why a connection closed, if an operator must fix it: a bad hello or certificate."""
        reason = _reason(error)
        if not isinstance(error, TimeoutError):
            self.silent_peers.discard(peer)
        if reason is None or peer in self.silent_peers:
            self.rejections.pop(peer, None)
        else:
            self.rejections[peer] = reason
            self._warn("peer_refused", peer, reason)

    def unreachable(self, peer: str, address: Address, error: Exception, since: float) -> None:
        """Log why a dial failed, if dials have been failing for long enough."""
        self.silent_peers.discard(peer)
        self.rejections.pop(peer, None)
        if asyncio.get_running_loop().time() - since >= _UNREACHABLE_SECONDS:
            reason = timeout_reason(address[0]) if isinstance(error, TimeoutError) else str(error)
            self._warn("peer_unreachable", peer, f"{address_text(address)}: {reason}")

    def _warn(self, event: str, peer: str, reason: str) -> None:
        now = asyncio.get_running_loop().time()
        logged_at = {key: at for key, at in self._logged_at.items() if now - at < _AGAIN_SECONDS}
        self._logged_at = logged_at
        if (peer, reason) not in logged_at and len(logged_at) < _LOGGED_MAX:
            logged_at[peer, reason] = now
            _log.warning(event, extra={"peer": peer, "reason": reason})


def _reason(error: Exception) -> str | None:
    if isinstance(error, InvalidRequest):
        return str(error) or None
    if isinstance(error, TimeoutError):
        return "it did not send a complete hello in time"
    cause = error.real_error if isinstance(error, StreamClosedError) else error
    went_away = isinstance(cause, ssl.SSLEOFError | ssl.SSLZeroReturnError)
    return f"TLS: {cause}" if isinstance(cause, ssl.SSLError) and not went_away else None
