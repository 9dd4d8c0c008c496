"""Check over HTTP whether a node is ready, with as few imports as possible."""

import json
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from typing import Final

from raftq.cli.inputs.config_location import find

DEFAULT_HTTP: Final = "127.0.0.1:7611"
DEFAULT_SECONDS: Final = 2.0
_ANSWER_BYTES_MAX: Final = 4_096
_EVERYWHERE: Final = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}
"""The loopback address for each wildcard address. In a container, RAFTQ_HTTP is often the node's
own listen address, and no certificate is valid for a wildcard."""


def quick_ready(arguments: Sequence[str], environment: Mapping[str, str]) -> int | None:
    """Run `raftq node ready` and return its exit status, or None if it needs the full parser."""
    tls_ca = environment.get("RAFTQ_TLS_CA") or None
    addresses = environment.get("RAFTQ_ADDRESSES", "")
    may_name_ca = "tls_ca" in addresses or addresses.endswith(".url")
    if tls_ca is None and (may_name_ca or find(environment) is not None):
        return None
    match list(arguments):
        case ["--http", http]:
            return report(http, DEFAULT_SECONDS, tls_ca, as_json=False)
        case [] | ["--json"]:
            http = environment.get("RAFTQ_HTTP") or DEFAULT_HTTP
            return report(http, DEFAULT_SECONDS, tls_ca, as_json=bool(arguments))
        case _:
            return None


def report(http: str, timeout: float, tls_ca: str | None, *, as_json: bool) -> int:
    """Print whether a node is ready. Return 0 if it is, and 1 otherwise."""
    is_ready, text = ask(http, timeout, tls_ca)
    if as_json:
        print(json.dumps({"http": http, "ready": is_ready, "answer": text}))
    else:
        print(text if is_ready else f"raftq: {text}", file=sys.stdout if is_ready else sys.stderr)
    return 0 if is_ready else 1


def ask(http: str, timeout: float, tls_ca: str | None = None) -> tuple[bool, str]:
    """Return whether `/readyz` succeeds, and its response body or the connection error."""
    host, separator, port = http.rpartition(":")
    address = f"{_EVERYWHERE.get(host, host)}{separator}{port}"
    try:
        with closing(http_connection(address, timeout, tls_ca)) as connection:
            connection.request("GET", "/readyz")
            response = connection.getresponse()
            text = response.read(_ANSWER_BYTES_MAX).decode(errors="replace").strip()
            return response.status == 200, text
    except (OSError, HTTPException, ValueError) as error:
        return False, f"{http} does not answer: {str(error) or type(error).__name__}"


def http_connection(address: str, timeout: float, tls_ca: str | None) -> HTTPConnection:
    """Return an unopened connection to `host:port`, which uses TLS if a CA is given."""
    if tls_ca is None:
        return HTTPConnection(address, timeout=timeout)
    from http.client import HTTPSConnection

    from raftq.common.paths import expand_home
    from raftq.common.tls import client_context

    context = client_context(None if tls_ca == "system" else expand_home(tls_ca))
    return HTTPSConnection(address, timeout=timeout, context=context)
