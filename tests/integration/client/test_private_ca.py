"""Clients accept a private CA's certificates without the extensions that Python now demands."""

import asyncio
import ssl
from contextlib import asynccontextmanager, closing
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from tests.support.asyncs import asynchronous
from tests.support.fakes.server_bench import serving

from raftq.cli.readiness import http_connection
from raftq.client import AsyncClient, RaftqError
from raftq.server.access.authentication import Access

PEM = serialization.Encoding.PEM


def certificate(name, key, signing_key, extension, days=1):
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(x509.Name.from_rfc4514_string(f"CN={name}"))
        .issuer_name(x509.Name.from_rfc4514_string("CN=company"))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=2))
        .not_valid_after(now + timedelta(days=days))
        .add_extension(extension, critical=False)
        .sign(signing_key, hashes.SHA256())
        .public_bytes(PEM)
    )


@asynccontextmanager
async def node_of_a_private_ca(directory, host="127.0.0.1", days=1, is_forged=False):
    """Serve a certificate without key identifiers, from a CA without a key usage."""
    ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    authority = x509.BasicConstraints(ca=True, path_length=None)
    (directory / "ca.crt").write_bytes(certificate("company", ca_key, ca_key, authority))
    names = x509.SubjectAlternativeName([x509.IPAddress(ip_address(host))])
    private = key.private_bytes(
        PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    own = certificate("n1", key, key if is_forged else ca_key, names, days)
    (directory / "n1.pem").write_bytes(own + private)
    accepting = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    accepting.load_cert_chain(directory / "n1.pem")
    async with serving(access=Access(tls=accepting)) as bench:
        yield bench


async def native(bench, tls_ca):
    async with AsyncClient(f"127.0.0.1:{bench.native_port}", tls_ca=tls_ca) as client:
        await client.cluster()


async def https(bench, tls_ca):
    with closing(http_connection(f"127.0.0.1:{bench.http_port}", 30, tls_ca)) as connection:
        await asyncio.to_thread(connection.connect)


@pytest.mark.parametrize("connect", [native, https])
@pytest.mark.parametrize("is_in_system_store", [False, True])
@asynchronous
async def test_a_valid_certificate_is_accepted(tmp_path, monkeypatch, connect, is_in_system_store):
    ca = str(tmp_path / "ca.crt")
    if is_in_system_store:
        monkeypatch.setenv("SSL_CERT_FILE", ca)
    async with node_of_a_private_ca(tmp_path) as bench:
        await connect(bench, "system" if is_in_system_store else ca)


@pytest.mark.parametrize("connect", [native, https])
@pytest.mark.parametrize(
    ("fault", "reason"),
    [
        ({"host": "127.0.0.2"}, "mismatch"),
        ({"days": -1}, "expired"),
        ({"is_forged": True}, "signature"),
    ],
)
@asynchronous
async def test_an_invalid_certificate_is_still_rejected(tmp_path, connect, fault, reason):
    async with node_of_a_private_ca(tmp_path, **fault) as bench:
        with pytest.raises((RaftqError, ssl.SSLCertVerificationError), match=reason):
            await connect(bench, str(tmp_path / "ca.crt"))
