"""Create a cluster's CA and the certificates of its nodes.

Keys use the P-256 curve, which every TLS library supports. A node's certificate is valid for both
ends of a peer connection, and for clients, which check its host names.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from ipaddress import ip_address
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftq.protocol.auth.credentials import node_uri

CA_DAYS: Final = 3_650
_CLOCK_SKEW: Final = timedelta(minutes=5)
"""Certificates are backdated by this much to tolerate clock skew."""
_COMMON_NAME_CHARACTERS_MAX: Final = 64
_DNS_NAME: Final = re.compile(r"(?=.{1,253}\Z)[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?"
                              r"(\.[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?)*\Z")  # fmt: skip
_LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
"""Included in every certificate, so that a local health check can verify it."""


class BadCertificate(ValueError):
    """The input cannot be used to create or sign a certificate."""


class ExpiredCa(BadCertificate):
    """Only a new CA can issue certificates."""


@dataclass(frozen=True, slots=True)
class CertifiedKey:
    """A certificate and its private key, in PEM. A CA's `certificate` may list other CAs too."""

    certificate: bytes
    key: bytes


def new_ca(now: datetime) -> CertifiedKey:
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "raftq cluster CA")])
    usage = _usage(key_cert_sign=True, crl_sign=True)
    builder = _builder(name, name, key.public_key(), now, now + timedelta(days=CA_DAYS))
    certificate = (
        builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(usage, critical=True)
        .sign(key, hashes.SHA256())
    )
    return to_pem(certificate, key)


def new_node(
    ca: CertifiedKey, node: str, hosts: Sequence[str], days: int, now: datetime
) -> CertifiedKey:
    """Return a node's certificate, valid for `days` but never for longer than the CA.

    `hosts` are the names and addresses that clients use, in addition to localhost.

    Raises:
        BadCertificate: A host is invalid, or the CA cannot sign.
    """
    authority, ca_key = read_ca(ca, now)
    key = ec.generate_private_key(ec.SECP256R1())
    common_name = x509.NameAttribute(NameOID.COMMON_NAME, node[:_COMMON_NAME_CHARACTERS_MAX])
    until = min(now + timedelta(days=days), authority.not_valid_after_utc)
    builder = _builder(x509.Name([common_name]), authority.subject, key.public_key(), now, until)
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    certificate = (
        builder.add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(digital_signature=True), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .add_extension(x509.SubjectAlternativeName(_names(node, hosts)), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False
        )
        .sign(ca_key, hashes.SHA256())
    )
    return to_pem(certificate, key)


def certificates_in(content: bytes) -> dict[str, x509.Certificate]:
    """Return the certificates of a PEM file by fingerprint, in order. Raises ValueError."""
    return {fingerprint(each): each for each in x509.load_pem_x509_certificates(content)}


def fingerprint(certificate: x509.Certificate) -> str:
    return certificate.fingerprint(hashes.SHA256()).hex()


def pem_of(certificates: Iterable[x509.Certificate]) -> bytes:
    return b"".join(each.public_bytes(serialization.Encoding.PEM) for each in certificates)


def hosts_in(certificate: x509.Certificate) -> list[str]:
    """Return the names and addresses for which clients accept a certificate."""
    return [
        str(name.value)
        for extension in certificate.extensions
        if isinstance(extension.value, x509.SubjectAlternativeName)
        for name in extension.value
        if isinstance(name, x509.DNSName | x509.IPAddress)
    ]


def key_id(ca: x509.Certificate) -> str:
    """Return the authority key identifier of the certificates that `new_node` issues with a CA."""
    return x509.SubjectKeyIdentifier.from_public_key(ca.public_key()).digest.hex()


def read_ca(ca: CertifiedKey, now: datetime) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    """Return the CA's certificate and key, after checking that they match and have not expired."""
    try:
        candidates = x509.load_pem_x509_certificates(ca.certificate)
        key = serialization.load_pem_private_key(ca.key, password=None)
    except (ValueError, TypeError) as error:
        raise BadCertificate(f"the CA cannot be read: {error}") from None
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise BadCertificate(
            "the CA's key is not on an elliptic curve; use a CA from `raftq certs`"
        )
    certificate = next((each for each in candidates if each.public_key() == key.public_key()), None)
    if certificate is None:
        raise BadCertificate("the CA's certificate and its key do not belong together")
    if certificate.not_valid_after_utc <= now:
        raise ExpiredCa(f"the CA expired on {certificate.not_valid_after_utc:%Y-%m-%d}")
    return certificate, key


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public_key: ec.EllipticCurvePublicKey,
    now: datetime,
    until: datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(until)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
    )


def _names(node: str, hosts: Sequence[str]) -> list[x509.GeneralName]:
    """Return the subject alternative names: the node id as a URI, and each host."""
    named = [node] if _DNS_NAME.match(node) else []
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(node_uri(node))]
    for host in dict.fromkeys([*named, *hosts, *_LOCAL_HOSTS]):
        try:
            names.append(x509.IPAddress(ip_address(host)))
        except ValueError:
            if not _DNS_NAME.match(host):
                raise BadCertificate(f"{host!r} is neither a host name nor an address") from None
            names.append(x509.DNSName(host))
    return names


def _usage(**wanted: bool) -> x509.KeyUsage:
    names = ("digital_signature", "content_commitment", "key_encipherment", "data_encipherment",
             "key_agreement", "key_cert_sign", "crl_sign", "encipher_only",
             "decipher_only")  # fmt: skip
    return x509.KeyUsage(**{name: wanted.get(name, False) for name in names})


def to_pem(certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> CertifiedKey:
    private = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    return CertifiedKey(certificate.public_bytes(serialization.Encoding.PEM), private)
