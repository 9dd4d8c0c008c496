"""Load a node's certificates and tokens, and reload them when they are renewed.

An error at startup stops the node and names the setting. An error during a reload is logged, and
the node keeps its previous credentials.
"""

import asyncio
import hashlib
import logging
import ssl
import stat
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from msgspec import structs

from raftq.consensus.peers.tls import PeerTls, load_peer_tls
from raftq.node.config import ConfigError
from raftq.node.settings import NodeConfig
from raftq.protocol import limits
from raftq.protocol.auth.credentials import NODE_URI_PREFIX, RENEWAL_ADVICE, node_uri
from raftq.protocol.replies import PeerCertificates
from raftq.server.access.authentication import BadTokensFile, TokenFile, file_version

_log = logging.getLogger(__name__)

_POLL_SECONDS: Final = 2.0
"""How often the tokens file and the certificates are checked for changes."""
_EXPIRY_WARNING_INTERVAL_SECONDS: Final = 12 * 3_600.0
"""How often the warning about an expiring certificate is repeated."""
_WARNING_DAYS: Final = limits.CERTIFICATE_WARNING_MS / limits.DAY_MS


@dataclass(frozen=True, slots=True)
class Certificates:
    """The TLS contexts, and the Unix time in seconds at which each certificate expires."""

    peer: PeerTls | None
    client: ssl.SSLContext | None
    expire_at: dict[str, float]
    fingerprints: PeerCertificates | None = None


def load_certificates(config: NodeConfig) -> Certificates:
    """Load the certificates. Raises ConfigError if one is unusable, expired or another node's."""
    peer: PeerTls | None = None
    client: ssl.SSLContext | None = None
    expire_at: dict[str, float] = {}
    fingerprints: PeerCertificates | None = None
    if config.peer_tls_ca and config.peer_tls_cert and config.peer_tls_key:
        _warn_if_world_readable(config.peer_tls_key)
        expire_at["peer"] = _expiry("peer_tls_cert", config.peer_tls_cert, config.node_id)
        try:
            peer = load_peer_tls(config.peer_tls_ca, config.peer_tls_cert, config.peer_tls_key)
            fingerprints = _fingerprints(config.peer_tls_cert, peer.accepting)
        except (OSError, ValueError) as error:
            raise _unusable("peer_tls_ca, peer_tls_cert and peer_tls_key", error) from None
    if config.client_tls_cert and config.client_tls_key:
        _warn_if_world_readable(config.client_tls_key)
        expire_at["client"] = _expiry("client_tls_cert", config.client_tls_cert, None)
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        client.minimum_version = ssl.TLSVersion.TLSv1_2
        try:
            client.load_cert_chain(config.client_tls_cert, config.client_tls_key)
        except OSError as error:
            raise _unusable("client_tls_cert and client_tls_key", error) from None
    return Certificates(peer, client, expire_at, fingerprints)


def _fingerprints(path: Path, context: ssl.SSLContext) -> PeerCertificates:
    """Identify the node's certificate in `path`, and the CAs that `context` trusts."""
    from cryptography import x509
    from cryptography.hazmat.primitives.hashes import SHA256

    own, issuer_key_id = x509.load_pem_x509_certificate(path.read_bytes()), None
    with suppress(x509.ExtensionNotFound):
        extension = own.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier)
        issuer_key_id = extension.value.key_identifier
    trusted = [hashlib.sha256(der).hexdigest() for der in context.get_ca_certs(binary_form=True)]
    return PeerCertificates(
        own.fingerprint(SHA256()).hex(), (issuer_key_id or b"").hex(), sorted(trusted), []
    )


def _certificate_versions(config: NodeConfig) -> list[tuple[int, int, int] | None]:
    """Return a value that changes when a certificate or key is written or replaced."""
    peer = (config.peer_tls_ca, config.peer_tls_cert, config.peer_tls_key)
    client = (config.client_tls_cert, config.client_tls_key)
    return [file_version(path) for path in (*peer, *client) if path is not None]


def _unusable(keys: str, error: Exception) -> ConfigError:
    return ConfigError(f"{keys} cannot be used together: {error}")


def _warn_if_world_readable(key: Path) -> None:
    """Warn if a key is world-readable. This is not an error: container mounts often are."""
    with suppress(OSError):  # Loading the key reports a better error.
        if key.stat().st_mode & stat.S_IROTH:
            _log.warning("key_file_is_open", extra={"path": str(key), "advice": "chmod 600"})


def _expiry(setting: str, path: Path, node: str | None) -> float:
    """Return when a certificate expires. If `node` is given, the certificate must name it."""
    from cryptography import x509  # Slow to import, and only needed with certificates.

    try:
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
        names = [
            uri
            for extension in certificate.extensions
            if isinstance(extension.value, x509.SubjectAlternativeName)
            for uri in extension.value.get_values_for_type(x509.UniformResourceIdentifier)
            if uri.startswith(NODE_URI_PREFIX)
        ]
    except (OSError, ValueError) as error:
        raise ConfigError(f"{setting} is {str(path)!r}, which cannot be read: {error}") from None
    until = certificate.not_valid_after_utc
    if until.timestamp() <= time.time():
        raise ConfigError(
            f"{setting} is {str(path)!r}, which expired on {until:%Y-%m-%d %H:%M} UTC; "
            f"{RENEWAL_ADVICE}"
        )
    if node is not None and names != [node_uri(node)]:
        raise ConfigError(
            f"{setting} is {str(path)!r}, which names {', '.join(names) or 'no node'}; this node "
            f"needs one that names {node_uri(node)} and no other node"
        )
    return until.timestamp()


class NodeCredentials:
    """Keeps a running node's credentials current. Raises ConfigError if a file is unusable."""

    def __init__(self, config: NodeConfig, poll_seconds: float = _POLL_SECONDS) -> None:
        self._config = config
        self._poll_seconds = poll_seconds
        self._read_versions = self._polled_versions = _certificate_versions(config)
        self.certificates = load_certificates(config)
        self.fingerprints = self.certificates.fingerprints
        try:
            self.tokens: Final = TokenFile(config.tokens_file) if config.tokens_file else None
        except BadTokensFile as error:
            raise ConfigError(f"tokens_file: {error}") from None
        self.on_renewal: Callable[[Certificates], None] = lambda _: None
        """Receives reloaded certificates."""

    def expiry_seconds(self, which: str) -> float:
        """Return the time until a certificate expires, which is negative if it has expired."""
        return self.certificates.expire_at[which] - time.time()

    def expiring(self) -> dict[str, float]:
        """Return the days left of each certificate that should be renewed."""
        days = {which: self.expiry_seconds(which) / 86_400 for which in self.certificates.expire_at}
        return {which: left for which, left in days.items() if left < _WARNING_DAYS}

    def reload(self) -> None:
        """Reload the tokens and certificates, on SIGHUP."""
        if self.tokens is not None:
            self.tokens.refresh(force=True)
        self._reload_certificates()

    def _reload_changed_certificates(self) -> None:
        """Reload files that have changed and then stayed the same, since several are copied."""
        previous, self._polled_versions = self._polled_versions, _certificate_versions(self._config)
        if previous == self._polled_versions != self._read_versions:
            self._reload_certificates()

    def _reload_certificates(self) -> None:
        # Note the files' versions first, so that polling retries bad files only once they change.
        self._read_versions = _certificate_versions(self._config)
        try:
            loaded = load_certificates(self._config)
        except ConfigError as error:
            _log.error("certificates_refused", extra={"error": str(error)})
            return
        self.certificates = loaded
        if (before := self.fingerprints) and (now := loaded.fingerprints):
            former = {*before.trusted, *before.formerly_trusted} - {*now.trusted}
            self.fingerprints = structs.replace(now, formerly_trusted=sorted(former))
        self.on_renewal(loaded)
        _log.info("certificates_read", extra={"in_use": ", ".join(loaded.expire_at) or "none"})
        self._warn_of_expiry()

    async def watch(self) -> None:
        """Watch the files and certificate expiry until cancelled."""
        loop = asyncio.get_running_loop()
        warn_at = loop.time()
        while True:
            if loop.time() >= warn_at:
                warn_at = loop.time() + _EXPIRY_WARNING_INTERVAL_SECONDS
                self._warn_of_expiry()
            await asyncio.sleep(self._poll_seconds)
            try:
                if self.tokens is not None:
                    self.tokens.refresh()
                self._reload_changed_certificates()
            except Exception:
                _log.exception("credentials_watch_failed")

    def _warn_of_expiry(self) -> None:
        for which, days in self.expiring().items():
            details = {"certificate": which, "days_left": round(days, 1)}
            _log.warning("certificate_expires_soon", extra=details)
