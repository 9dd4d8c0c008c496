"""What a node checks of its own certificates before it opens anything, and while it runs."""

import asyncio
import shutil
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from tests.support.asyncs import asynchronous, turns, within
from tests.support.real_nodes.secured import token_line
from tests.support.tls.certified import Authority, expired

from raftq.common.asyncio_tasks import cancel_and_wait
from raftq.node.config import ConfigError
from raftq.node.credentials import Certificates, NodeCredentials, load_certificates
from raftq.node.settings import NodeConfig
from raftq.protocol.auth.credentials import new_token
from raftq.protocol.errors import Forbidden


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "certs")


def config(
    authority: Authority,
    files: tuple[Path, Path],
    client: tuple[Path, Path] | tuple[None, None] = (None, None),
    tokens_file: Path | None = None,
) -> NodeConfig:
    address = ("127.0.0.1", 1)
    return NodeConfig(
        node_id="n1",
        data_dir=Path("/d"),
        native=address,
        http=address,
        peer=address,
        advertise_native=None,
        advertise_http=None,
        cluster={"n1": address},
        election_timeout_ms=500,
        snapshot_entries=1_000,
        drain_timeout_ms=0,
        log_level="info",
        log_format="json",
        peer_tls_ca=authority.ca,
        peer_tls_cert=files[0],
        peer_tls_key=files[1],
        client_tls_cert=client[0],
        client_tls_key=client[1],
        tokens_file=tokens_file,
    )


def config_error(config: NodeConfig) -> str:
    with pytest.raises(ConfigError) as error:
        load_certificates(config)
    return str(error.value)


def messages(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records]


def test_good_certificates_are_loaded_with_their_expiry(authority: Authority) -> None:
    files = authority.issue("n1", days=30)
    found = load_certificates(config(authority, files, client=files))
    assert found.peer is not None and found.client is not None
    for which in ("peer", "client"):
        assert 29 * 86_400 < found.expire_at[which] - time.time() < 31 * 86_400


def test_certificate_of_another_node_is_rejected_at_start(authority: Authority) -> None:
    text = config_error(config(authority, authority.issue("n2")))
    assert "peer_tls_cert" in text and "raftq://node/n2" in text and "raftq://node/n1" in text


def test_expired_certificate_is_rejected_at_start(tmp_path: Path) -> None:
    old = expired(tmp_path / "old")
    text = config_error(config(old, old.issue("n1", days=30)))
    assert "peer_tls_cert" in text and "expired on" in text and "raftq certs new" in text


def test_key_of_another_certificate_is_rejected(authority: Authority) -> None:
    certificate, _ = authority.issue("n1")
    _, key = authority.issue("n2")
    text = config_error(config(authority, (certificate, key)))
    assert "peer_tls_ca, peer_tls_cert and peer_tls_key cannot be used together" in text


@pytest.mark.parametrize("content", [b"", b"garbage", b"-----BEGIN CERTIFICATE-----\nAA\n"])
def test_invalid_certificate_file_is_named(authority: Authority, content: bytes) -> None:
    certificate, key = authority.issue("n1")
    certificate.write_bytes(content)
    text = config_error(config(authority, (certificate, key)))
    assert f"peer_tls_cert is {str(certificate)!r}, which cannot be read" in text


def test_empty_ca_is_rejected(authority: Authority) -> None:
    files = authority.issue("n1")
    authority.ca.write_bytes(b"")
    assert "peer_tls_ca" in config_error(config(authority, files))


def test_world_readable_key_logs_a_warning(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    certificate, key = authority.issue("n1")
    load_certificates(config(authority, (certificate, key)))
    assert messages(caplog) == []
    key.chmod(0o644)
    load_certificates(config(authority, (certificate, key)))
    assert messages(caplog) == ["key_file_is_open"]
    assert key.read_text()[40:80] not in caplog.text


@asynchronous
async def test_reload_accepts_a_new_certificate_and_ignores_a_bad_one() -> None:
    with TemporaryDirectory() as directory:
        authority = Authority(Path(directory))
        credentials = NodeCredentials(config(authority, authority.issue("n1", days=20)))
        first = credentials.certificates
        renewed: list[Certificates] = []
        credentials.on_renewal = renewed.append
        watching = asyncio.create_task(credentials.watch())
        authority.issue("n2", "n1")
        credentials.reload()
        assert credentials.certificates is first and not renewed
        authority.issue("n1", days=300)
        credentials.reload()
        assert renewed == [credentials.certificates] and credentials.certificates is not first
        assert credentials.expiry_seconds("peer") > 200 * 86_400
        await cancel_and_wait(watching)


@asynchronous
async def test_certificate_that_is_renewed_behind_a_symlink_is_reloaded_once() -> None:
    """Kubernetes updates a mounted Secret by replacing a symlink to its directory."""
    with TemporaryDirectory() as directory:
        old, new, current = (Path(directory, name) for name in ("old", "new", "current"))
        authority = Authority(new)
        certificate, key = authority.issue("n1", days=20)
        current.symlink_to(shutil.copytree(new, old))
        files = current / certificate.name, current / key.name
        credentials = NodeCredentials(config(authority, files), poll_seconds=0.001)
        renewed = asyncio.Queue[Certificates]()
        credentials.on_renewal = renewed.put_nowait
        watching = asyncio.create_task(credentials.watch())
        authority.issue("n1", days=300)
        current.unlink()
        current.symlink_to(new)
        assert await within(30.0, renewed.get()) is credentials.certificates
        assert credentials.expiry_seconds("peer") > 200 * 86_400
        await asyncio.sleep(0.05)
        assert renewed.empty()
        await cancel_and_wait(watching)


@pytest.mark.parametrize(("days", "is_soon"), [(13, True), (15, False)])
def test_warning_is_logged_two_weeks_before_a_certificate_expires(
    authority: Authority, days: int, is_soon: bool, caplog: pytest.LogCaptureFixture
) -> None:
    credentials = NodeCredentials(config(authority, authority.issue("n1", days=days)))

    async def run() -> None:
        watching = asyncio.create_task(credentials.watch())
        await turns()
        await cancel_and_wait(watching)

    asyncio.run(run())
    assert messages(caplog) == (["certificate_expires_soon"] if is_soon else [])


@asynchronous
async def test_changed_tokens_file_is_reloaded_automatically() -> None:
    with TemporaryDirectory() as directory:
        authority, tokens = Authority(Path(directory)), Path(directory, "tokens")
        first, second = new_token(), new_token()
        tokens.write_text(token_line("a", first))
        credentials = NodeCredentials(
            config(authority, authority.issue("n1"), tokens_file=tokens), poll_seconds=0.01
        )
        assert credentials.tokens is not None and credentials.tokens.check(first)
        changed = asyncio.Event()
        credentials.tokens.on_change.append(changed.set)
        watching = asyncio.create_task(credentials.watch())
        tokens.write_text(token_line("longer-name", second))
        await within(30.0, changed.wait())
        assert credentials.tokens.check(second)
        with pytest.raises(Forbidden):
            credentials.tokens.check(first)
        await cancel_and_wait(watching)


def test_malformed_tokens_file_fails_the_start(authority: Authority, tmp_path: Path) -> None:
    tokens = tmp_path / "tokens"
    tokens.write_text(new_token())
    with pytest.raises(ConfigError, match=r"tokens_file: .*line 1 is not name:hash"):
        NodeCredentials(config(authority, authority.issue("n1"), tokens_file=tokens))
