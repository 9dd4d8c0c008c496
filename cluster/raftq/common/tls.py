"""Creates the TLS contexts with which clients verify servers."""

import ssl
from pathlib import Path


def client_context(ca_file: Path | None = None) -> ssl.SSLContext:
    """Return a context that verifies a server's chain, validity period and host name.

    Since version 3.13, Python also demands the extensions of RFC 5280, such as key identifiers and
    a CA's key usage. Many private CAs lack them, and earlier releases of raftq accepted those.

    Args:
        ca_file: The trusted certificates. Defaults to those of the system.

    Raises:
        OSError: The file cannot be read, or contains no certificate (`ssl.SSLError`).
    """
    context = ssl.create_default_context(cafile=ca_file)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
