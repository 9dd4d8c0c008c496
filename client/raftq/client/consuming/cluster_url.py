"""A cluster, as one line of a program's settings names it."""

import os
import re
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final, Self
from urllib.parse import parse_qsl, unquote

from raftq.client.arguments.error_messages import refuse_unknown
from raftq.client.arguments.times import Duration
from raftq.client.blocking_client import Client
from raftq.client.transport.credentials import DEFAULT_ADDRESSES, client_credentials
from raftq.protocol import limits
from raftq.protocol.errors import InvalidRequest

_URL: Final = re.compile(r"(?:\w+://)?(?:(?:[^:@/]*:)?([^@/]*)@)?([^/?]*)([^?]*)\??(.*)", re.DOTALL)
_AT_IN_ITS_PLACE: Final = re.compile(r"\w+://[^@/?]*@[^@]*\Z")
_CONNECT_SECONDS: Final = 3.0
_clients: Final[dict[tuple[int, "ClusterUrl"], Client]] = {}
"""By process id. A child keeps its parent's: their end would close what the parent uses."""


@dataclass(frozen=True, repr=False)
class ClusterUrl:
    """`raftq://:TOKEN@n1:7601,n2:7601/PREFIX?tls_ca=FILE&timeout=30s&lease=30s`.

    What it leaves out comes from the environment, as for an App. The prefix keeps the queues,
    topics and values of programs apart that share a cluster.
    """

    addresses: str
    token: str
    prefix: str
    tls_ca: str = ""
    timeout: Duration = "30s"
    lease: Duration = "30s"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read a URL, or several between semicolons, which name nodes of one cluster.

        Raises:
            InvalidRequest: It has an option that there is not, or a token that is not escaped.
        """
        for each in text.split(";"):  # Else a part of the token would be shown as an address.
            if "@" in each and not _AT_IN_ITS_PLACE.match(each.strip()):
                raise InvalidRequest(
                    "write raftq://:TOKEN@HOST:PORT, with / ? @ ; in the token as %2F %3F %40 %3B"
                )
        urls = [found for each in text.split(";") if (found := _URL.fullmatch(each.strip()))]
        token, path, query = (next(filter(None, (x[at] for x in urls)), "") for at in (1, 3, 4))
        options = dict(parse_qsl(query))
        refuse_unknown(options, ("tls_ca", "timeout", "lease"), "a raftq URL")
        addresses = ",".join(dict.fromkeys(each[2] for each in urls if each[2]))
        return cls(addresses, unquote(token), path.strip("/"), **options)

    @staticmethod
    def without_token(text: str) -> str:
        """Return a URL as others may see it."""
        return re.sub(r"//[^@/]*@", "//", text)

    def __repr__(self) -> str:
        return f"raftq://{':**@' if self.token else ''}{self.addresses}/{self.prefix}".rstrip("/")

    @property
    def client(self) -> Client:
        """The one of this process, for all its threads; nobody closes it."""
        key = (os.getpid(), self)
        if key not in _clients:
            token, tls_ca = client_credentials(os.environ)
            made = Client(
                self.addresses or os.environ.get("RAFTQ_ADDRESSES") or DEFAULT_ADDRESSES,
                token=self.token or token,
                tls_ca=self.tls_ca or tls_ca,
                timeout=self.timeout,
                connect_timeout=_CONNECT_SECONDS,
            )
            _clients.setdefault(key, made)
        return _clients[key]

    def name(self, text: str) -> str:
        """Return what any text is called as a queue or a key: itself, if that is allowed."""
        text = f"{self.prefix}.{text}" if self.prefix else text
        allowed = re.sub(r"[^A-Za-z0-9._-]", "-", text)
        if allowed == text and len(text) <= limits.NAME_CHARACTERS_MAX:
            return text
        return f"{allowed[:100]}-{blake2b(text.encode(), digest_size=10).hexdigest()}"
