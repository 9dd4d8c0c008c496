"""Protects a node without tokens from the web pages that its user visits.

Such a node trusts everybody who can connect, and a browser connects on behalf of any page. There
are two attacks, and each has its own check:

- A page sends a request to `http://127.0.0.1:7611`. The browser reports where the page came from
  in `Origin` or `Sec-Fetch-Site`. Other clients send neither header and are not affected.
- A page makes its own host name resolve to 127.0.0.1 (DNS rebinding). The browser then treats the
  node as the page's origin and lets the page read responses. Only `Host` reveals this attack, so
  the host check applies to reads as well, and to every client.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

ANY_HOST: Final = "*"
_LOCAL_NAMES: Final = frozenset({"localhost", "host.docker.internal", "host.containers.internal"})
"""Names of this host that cannot be registered. The last two are used from containers."""
_AUTHORITY: Final = re.compile(r"(?P<host>[a-z0-9._-]+|\[[0-9a-f:.]+\])(?::[0-9]{1,5})?")


def authority_of(text: str) -> str | None:
    """Return the normalized `host[:port]` of a host or an origin, or None if it is malformed."""
    authority = re.sub(r"\Ahttps?://", "", text.strip().lower()).removesuffix("/")
    return re.sub(r":(80|443)\Z", "", authority) if _AUTHORITY.fullmatch(authority) else None


def _host_name(text: str) -> str:
    """Return the host without its port, or an empty string if it is malformed."""
    match = _AUTHORITY.fullmatch(text.lower())
    return match["host"].strip("[]").removesuffix(".") if match else ""


class CrossSitePolicy:
    """Decides which hosts and origins belong to a node.

    Args:
        allowed_hosts: The `host[:port]` of each proxy or alias that browsers use for the node.
        own_names: Further names that are valid in `Host`. Their other ports are foreign origins.
        checks_host: Whether to reject unknown names in `Host`.
    """

    def __init__(
        self,
        allowed_hosts: Iterable[str] = (),
        own_names: Iterable[str] = (),
        *,
        checks_host: bool = False,
    ) -> None:
        self._origins = frozenset(allowed_hosts)
        self._names = (_LOCAL_NAMES | set(map(_host_name, (*self._origins, *own_names)))) - {""}
        self._checks_host = checks_host and ANY_HOST not in self._origins

    def is_foreign_host(self, host: str | None) -> bool:
        """Return whether a `Host` header has a name that an attacker could point at this node."""
        if not self._checks_host or not host:
            return False
        name = _host_name(host)
        if name in self._names or name.endswith(".localhost"):
            return False
        with suppress(ValueError):
            ip_address(name)  # An IP address cannot be rebound.
            return False
        return True

    def is_foreign_page(self, headers: Mapping[str, str]) -> bool:
        """Return whether a browser sent a request for a page of another origin."""
        origin, site = headers.get("Origin"), headers.get("Sec-Fetch-Site")
        if origin is None:
            return site not in (None, "none", "same-origin")
        # Behind a proxy that rewrites `Host`, only the browser knows that the origin is the same.
        if site == "same-origin" or self.allows_origin(origin):
            return False
        authority = authority_of(origin)
        return authority is None or authority != authority_of(headers.get("Host", ""))

    def allows_origin(self, origin: str) -> bool:
        return authority_of(origin) in self._origins
