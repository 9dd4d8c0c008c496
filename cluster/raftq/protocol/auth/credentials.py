"""Defines how certificates name nodes, and how API tokens are generated and hashed.

A certificate names its node by a URI instead of a DNS name. Node ids are case-sensitive and need
not be valid host names, and a web server's certificate must never pass for a node's.
"""

import hashlib
import secrets
from typing import Final

NODE_URI_PREFIX: Final = "raftq://node/"
"""This prefix and the node id form a subject alternative name of the node's certificate."""
TOKEN_PREFIX: Final = "rq_"
"""Every generated token starts with this prefix, so that secret scanners can detect leaks."""
RENEWAL_ADVICE: Final = (
    "run `raftq host renew` on that node's host, or `raftq certs new` if `raftq host` did not set "
    "it up; the node loads the new files by itself"
)
_TOKEN_BYTES: Final = 32


def node_uri(node: str) -> str:
    return NODE_URI_PREFIX + node


def new_token() -> str:
    """Return a new API token of 256 random bits that is safe in an HTTP header and in a shell."""
    return TOKEN_PREFIX + secrets.token_urlsafe(_TOKEN_BYTES)


def token_hash(token: str) -> str:
    """Return the hash that a node stores. A fast hash suffices, because tokens are random."""
    return hashlib.sha256(token.encode(errors="replace")).hexdigest()
