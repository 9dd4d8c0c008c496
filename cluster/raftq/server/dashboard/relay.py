"""Sends a dashboard's requests from a node of the home group to the extra groups.

A request carries the signed-in user's own token, so each group authorizes and audits it itself.
It goes only to addresses from the replicated table, and redirects are not followed.
"""

import asyncio
import ssl
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec
from tornado.httpclient import AsyncHTTPClient, HTTPClientError
from tornado.httputil import HTTPInputError

from raftq.common.tls import client_context
from raftq.protocol.groups import GroupEntry

_CONNECT_SECONDS_MAX: Final = 5.0
_RESPONSE_ERRORS: Final = (OSError, HTTPClientError, HTTPInputError, msgspec.DecodeError)


class Relay:
    def __init__(self) -> None:
        self._failed_at: dict[str, float] = {}
        self._scheme = "http"
        self._ca: Path | None = None
        self._tls: ssl.SSLContext | None = None

    def use_tls(self, is_enabled: bool, ca: Path | None) -> None:
        """Trust `ca` and the machine's CAs. They are loaded when the next request needs them."""
        self._scheme, self._ca, self._tls = "https" if is_enabled else "http", ca, None

    async def send(
        self,
        group: GroupEntry,
        authorization: str | None,
        method: str,
        path: str,
        body: bytes,
        seconds: float,
    ) -> tuple[int, bytes]:
        """Return the status and the one-line JSON body of a response, or 502 if there is none.

        The member whose last failure is oldest is tried first. Only an idempotent request is
        repeated on the other members.
        """
        loop = asyncio.get_running_loop()
        deadline, reason = loop.time() + seconds, "it has no HTTP address"
        is_idempotent = method in ("GET", "PUT")
        addresses = sorted(group.http_addresses, key=lambda x: self._failed_at.get(x, 0))
        for address in addresses:
            try:
                with closing(AsyncHTTPClient(force_instance=True)) as client:
                    response = await client.fetch(
                        f"{self._scheme}://{address}/{path}",
                        method=method,
                        headers={"Authorization": authorization} if authorization else {},
                        body=body if method in ("POST", "PUT", "PATCH") else None,
                        connect_timeout=min(seconds / len(addresses), _CONNECT_SECONDS_MAX),
                        request_timeout=max(deadline - loop.time(), 0.001),
                        ssl_options=self._tls_context(),
                        follow_redirects=False,
                        raise_error=False,
                    )
                if response.code == 503:  # Another member may have a leader.
                    self._failed_at[address] = loop.time()
                return response.code, msgspec.json.format(response.body, indent=-1)
            except _RESPONSE_ERRORS as error:
                self._failed_at[address], reason = loop.time(), f"{address}: {error}"
                if not is_idempotent or loop.time() >= deadline:
                    break
        outcome = "" if is_idempotent else ", so the outcome is unknown"
        return 502, msgspec.json.encode({"detail": f"no response{outcome} ({reason})"})

    def _tls_context(self) -> ssl.SSLContext | None:
        if self._tls is None and self._scheme == "https":
            context = client_context()
            if self._ca is not None:
                context.load_verify_locations(self._ca)
            self._tls = context
        return self._tls
