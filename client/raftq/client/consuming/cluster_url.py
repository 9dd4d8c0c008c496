"""The URL with which a framework's settings specify a cluster."""

import os
import re
from dataclasses import dataclass, replace
from typing import Final, Self

from raftq.client.arguments.times import Duration
from raftq.client.blocking_client import Client
from raftq.client.transport.credentials import default_addresses, first_ca, url_credentials
from raftq.client.transport.urls import FileToken, parse_url
from raftq.protocol.result_keys import prefixed_name

_CONNECT_SECONDS: Final = 3.0
_clients: Final[dict[tuple[int, ClusterUrl], Client]] = {}
"""By process id. A forked child keeps its parent's clients, because finalizing them would close
connections that the parent uses."""


@dataclass(frozen=True, repr=False)
class ClusterUrl:
    """`raftq://:TOKEN@n1:7601,n2:7601/PREFIX?tls_ca=FILE&timeout=30s&lease=30s`.

    Omitted parts come from the environment, as for an App. The prefix separates the queues, topics
    and keys of programs that share a cluster.
    """

    addresses: str
    token: str
    prefix: str
    tls_ca: str | None = None
    timeout: Duration = "30s"
    lease: Duration = "30s"
    address_map: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse one URL, or several for nodes of the same cluster, separated by semicolons.

        Raises:
            InvalidRequest: The URL is malformed or has an unknown option.
        """
        url = parse_url(text, any_scheme=True)
        defaults = url if url.hosts else parse_url(os.environ.get("RAFTQ_ADDRESSES", ""))
        addresses = ",".join(dict.fromkeys(url.hosts))
        options = {**defaults.options, **url.options}
        return cls(addresses, url.token, url.prefix or defaults.prefix, **options)

    @staticmethod
    def without_token(text: str) -> str:
        return re.sub(r"//[^@/]*@", "//", text)

    def __repr__(self) -> str:
        return f"raftq://{':**@' if self.token else ''}{self.addresses}/{self.prefix}".rstrip("/")

    @property
    def client(self) -> Client:
        """The client that all threads of this process share. It is never closed."""
        key = (os.getpid(), self)
        if (client := _clients.get(key)) is None:
            url = parse_url(self.addresses or default_addresses(os.environ))
            url = replace(url, token=self._inherited_token() or url.token)
            token, tls_ca = url_credentials(url, os.environ)
            if self.address_map:
                url = replace(url, options={"address_map": self.address_map})
            made = Client(
                url.locations,
                token=token,
                tls_ca=first_ca(self.tls_ca, tls_ca),
                timeout=self.timeout,
                connect_timeout=_CONNECT_SECONDS,
            )
            client = _clients.setdefault(key, made)
        return client

    def _inherited_token(self) -> str:
        """Return the token, with the changes of its URL file that a parent process has followed."""
        token = self.token
        for (_, url), client in reversed(list(_clients.items())):
            route = client._client._cluster_route
            if url == self and route is not None and isinstance(token, FileToken):
                followed = route.credentials.followed_url()
                return FileToken.of(token, token.path, token.hosts, token.address_map, followed)
        return token

    def name(self, text: str) -> str:
        """Return a valid, prefixed queue or key name."""
        return prefixed_name(self.prefix, text)
