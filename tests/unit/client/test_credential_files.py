"""A running client follows its token, URL and CA files, and never reads them on an event loop."""

import asyncio
import logging
import os
import ssl
import subprocess
import sys
import threading
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from tests.support.asyncs import asynchronous, until
from tests.support.fakes.fake_node import FakeCluster
from tests.support.real_nodes.secured import replace
from tests.support.tls.certified import Authority, expired
from tests.unit.client.test_credentials import serving_tls

from raftq.client import AsyncClient, NoLeader
from raftq.client.transport.connection import open_connection
from raftq.client.transport.credentials import credentials, read_token_file
from raftq.client.transport.direct_connection import DirectConnection
from raftq.client.transport.urls import parse_url
from raftq.protocol.errors import InvalidRequest

MIB = 1024 * 1024
READ_SECONDS = "raftq.client.transport.credential_files.READ_SECONDS_MAX"


@pytest.fixture(autouse=True)
def _tolerate_a_busy_machine(monkeypatch):
    monkeypatch.setattr(READ_SECONDS, 30.0)


@pytest.fixture
def old(tmp_path):
    return Authority(tmp_path / "old")


@pytest.fixture
def new(tmp_path):
    return Authority(tmp_path / "new")


@asynccontextmanager
async def node_of(authority):
    cluster = FakeCluster(1)
    cluster["n1"].tls = serving_tls(authority)
    async with cluster:
        yield cluster["n1"]


async def connect(node, secrets):
    connection, _ = await open_connection((node.host, node.port), "test", 30, credentials=secrets)
    connection.close()


def secrets_of(client):
    return client._cluster_route.credentials


# ---------------------------------------------------------------- the CA file


def overwrite(directory, files):
    for name, text in files.items():
        (directory / name).write_text(text)


def rename(directory, files):
    for name, text in files.items():
        replace(directory / name, text)


def swap_symlink(directory, files):
    """Update a directory as the kubelet updates a mounted secret."""
    version = directory / f"..{len(list(directory.iterdir()))}"
    version.mkdir()
    overwrite(version, files)
    (directory / "..new").symlink_to(version.name)
    os.replace(directory / "..new", directory / "..data")
    for name in files:
        if not (directory / name).is_symlink():
            (directory / name).symlink_to(f"..data/{name}")


@pytest.mark.parametrize("install", [overwrite, rename, swap_symlink])
@pytest.mark.parametrize("source", ["argument", "url file", "link to the url file"])
@asynchronous
async def test_new_connections_trust_exactly_the_cas_in_the_file(
    tmp_path, monkeypatch, old, new, install, source
):
    (mount := tmp_path / "mount").mkdir()
    (tmp_path / "link.url").symlink_to("mount/cluster.url")
    async with node_of(old) as old_node, node_of(new) as new_node:
        url = f"raftq://{old_node.address}?tls_ca=ca.crt"
        install(mount, {"cluster.url": url, "ca.crt": old.ca.read_text()})
        monkeypatch.chdir(mount)
        addresses = {"argument": url, "url file": "./cluster.url"}.get(source, "../link.url")
        secrets = secrets_of(AsyncClient(addresses))
        monkeypatch.chdir("/")
        with pytest.raises(NoLeader, match="certificate verify failed"):
            await connect(new_node, secrets)
        install(mount, {"cluster.url": url, "ca.crt": old.ca.read_text() + new.ca.read_text()})
        await connect(old_node, secrets)
        await connect(new_node, secrets)
        install(mount, {"cluster.url": url, "ca.crt": new.ca.read_text()})
        with pytest.raises(NoLeader, match="certificate verify failed"):
            await connect(old_node, secrets)
        await connect(new_node, secrets)


@pytest.mark.parametrize("damage", ["missing", "empty", "half", "half of two", "half a header"])
@asynchronous
async def test_an_unusable_ca_file_keeps_the_previous_cas(old, new, damage, caplog):
    secrets, text = credentials(None, old.ca), new.ca.read_text()
    async with node_of(old) as old_node, node_of(new) as new_node:
        old.ca.unlink()
        contents = {"empty": "", "half": text[:200], "half of two": text + text[:200]}
        if damage != "missing":
            old.ca.write_text(contents.get(damage, text + text[:9]))
        await connect(old_node, secrets)
        await connect(old_node, credentials(None, old.ca))  # An App creates a client for each loop.
        assert sum(str(old.ca) in record.getMessage() for record in caplog.records) == 1
        old.ca.write_text(text)
        await connect(new_node, secrets)


@asynchronous
async def test_an_unchanged_ca_file_keeps_its_context(old):
    secrets = credentials(None, old.ca)
    context = secrets.tls
    async with node_of(old) as node:
        replace(old.ca, old.ca.read_text())
        await connect(node, secrets)
    assert secrets.tls is context is credentials(None, old.ca).tls


@asynchronous
async def test_a_pipe_is_read_once(old):
    reading, writing = os.pipe()
    os.write(writing, old.ca.read_bytes())
    os.close(writing)
    try:
        async with node_of(old) as node:
            for _ in range(2):
                await connect(node, credentials(None, f"/dev/fd/{reading}"))
    finally:
        os.close(reading)


@asynchronous
async def test_a_direct_connection_reloads_the_ca_file(old, new):
    async with node_of(new) as node:
        route = AsyncClient(node.address, tls_ca=old.ca)._cluster_route

        def is_connected():
            address = (node.host, node.port)
            try:
                DirectConnection(address, "test", route.credentials, route.endpoints, bool).close()
            except ssl.SSLCertVerificationError:
                return False
            return True

        assert not await asyncio.to_thread(is_connected)
        replace(old.ca, new.ca.read_text())
        assert await asyncio.to_thread(is_connected)


@asynchronous
async def test_a_cut_off_consumer_warns_once_and_names_the_ca_file(old, new, caplog):
    def warnings():
        return [each.getMessage() for each in caplog.records if each.levelno == logging.WARNING]

    async with node_of(new) as node, AsyncClient(node.address, tls_ca=old.ca) as client:
        leasing = asyncio.create_task(client.lease("q", worker="w", wait=60))
        await until(warnings)
        with pytest.raises(NoLeader, match=f"add the cluster's current CA.* {old.ca}") as caught:
            await client.enqueue("q", b"", timeout=2)
        assert "check the addresses" not in str(caught.value)
        (warning,) = warnings()
        assert f"add the cluster's current CA certificate to {old.ca}" in warning
        replace(old.ca, new.ca.read_text())
        await leasing


@asynchronous
async def test_one_untrusted_node_causes_no_warning(old, new, caplog):
    cluster = FakeCluster(2, leader="n1")
    cluster["n1"].tls, cluster["n2"].tls = serving_tls(new), serving_tls(old)
    async with cluster, AsyncClient(cluster.addresses, tls_ca=old.ca, timeout=30) as client:
        for _ in range(3):
            await client.lease("q", worker="w", wait=1)
    assert not [record for record in caplog.records if record.name.startswith("raftq")]


@asynchronous
async def test_an_expired_certificate_is_not_blamed_on_the_ca_file(tmp_path):
    authority = expired(tmp_path)
    async with node_of(authority) as node:
        with pytest.raises(NoLeader, match="has expired") as caught:
            await connect(node, credentials(None, authority.ca))
    assert str(authority.ca) not in str(caught.value)


# ---------------------------------------------------------------- long files


def comments(size_bytes):
    return ("#" * 63 + "\n") * (size_bytes // 64)


def token_in_token_file(path):
    return read_token_file(str(path), "token_file")


def token_in_url_file(path):
    return parse_url(str(path)).token


both_files = pytest.mark.parametrize(
    ("read", "line"),
    [(token_in_token_file, "t" * 100), (token_in_url_file, f"raftq://:{'t' * 100}@n1")],
    ids=["token", "url"],
)


@both_files
@pytest.mark.parametrize("header_bytes", [4_032, 4_096, 65_472, 65_536, MIB // 2])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_token_is_found_after_a_long_header(tmp_path, read, line, header_bytes, encoding):
    header = comments(header_bytes // (2 if encoding == "utf-16" else 1))
    (tmp_path / "a.url").write_text(f"{header}{line}\n", encoding)
    assert read(tmp_path / "a.url") == "t" * 100


@both_files
@pytest.mark.parametrize(
    "rest",
    [f"\n{comments(2 * MIB)}", f" {'#' * 2 * MIB}", f"\n{comments(70_000)}some notes\n"],
    ids=["comments", "one comment", "notes"],
)
def test_a_token_at_the_top_of_a_huge_file_is_used(tmp_path, read, line, rest):
    (tmp_path / "a.url").write_text(line + rest)
    assert read(tmp_path / "a.url") == "t" * 100


@both_files
@pytest.mark.parametrize("header_bytes", [4_032, 65_472, MIB - 64, 2 * MIB])
def test_a_file_beyond_the_bound_is_rejected_instead_of_cut(tmp_path, read, line, header_bytes):
    if read is token_in_url_file and header_bytes == 4_032:
        header_bytes = MIB
    (tmp_path / "a.url").write_text(f"{comments(header_bytes)}{line}\n{comments(MIB)}")
    with pytest.raises(InvalidRequest, match=r"a\.url.* larger than 1 MiB"):
        read(tmp_path / "a.url")


# ---------------------------------------------------------------- the event loop


@asynchronous
async def test_no_file_is_accessed_on_the_event_loop(tmp_path, monkeypatch, old):
    threads = []

    def recording(function):
        def record(path, *args, **kwargs):
            if str(path).startswith(str(tmp_path)):
                threads.append(threading.get_ident())
            return function(path, *args, **kwargs)

        return record

    async with node_of(old) as node:
        file = tmp_path / "cluster.url"
        file.write_text(f"raftq://:first@{node.address}?tls_ca={old.ca}")
        async with AsyncClient(str(file), timeout=30) as client:
            file.write_text(f"raftq://:second@{node.address}?tls_ca={old.ca}")
            for owner, name in [(os, "stat"), (os, "lstat"), (Path, "open")]:
                monkeypatch.setattr(owner, name, recording(getattr(owner, name)))
            await client.cluster()
            node.break_connections()
            await client.cluster()
            monkeypatch.undo()
    assert node.tokens[0] == ["second"]
    assert threads and threading.get_ident() not in threads


@asynchronous
async def test_a_hanging_file_stops_no_connection_and_occupies_one_thread(tmp_path, monkeypatch):
    (file := tmp_path / "token").write_text("first")
    secrets = credentials(token_in_token_file(file), None)
    is_mounted, reads, isfile = threading.Event(), [], os.path.isfile

    def hang(path):
        reads.append(path)
        is_mounted.wait(60)
        return isfile(path)

    monkeypatch.setattr(os.path, "isfile", hang)
    monkeypatch.setattr(READ_SECONDS, 0.05)
    file.write_text("second")
    async with FakeCluster(1) as cluster:
        try:
            for _ in range(3):
                await asyncio.gather(*[connect(cluster["n1"], secrets) for _ in range(3)])
            await until(lambda: reads)
            assert (len(reads), cluster["n1"].tokens[-1]) == (1, ["first"])
        finally:
            is_mounted.set()
        monkeypatch.setattr(READ_SECONDS, 30.0)
        file.write_text("third")  # The read in progress may have missed this.
        await connect(cluster["n1"], secrets)
        assert cluster["n1"].tokens[-1] == ["third"]


HANGING_PROGRAM = """
import _thread, asyncio, os, sys, time, warnings
sleep, main_thread, get_ident = time.sleep, _thread.get_ident(), _thread.get_ident
if sys.argv[2] == "gevent":
    import gevent.monkey
    gevent.monkey.patch_all()
from raftq.client.transport import credential_files
from raftq.client.transport.credentials import credentials, read_token_file

def token():
    return asyncio.run(secrets.for_connection(("n1", 1))).token

secrets = credentials(read_token_file(sys.argv[1], "token_file"), None)
with open(sys.argv[1], "w") as file:
    file.write("second")
isfile, os.path.isfile = os.path.isfile, lambda path: sleep(600)
credential_files.READ_SECONDS_MAX = 0.05
assert token() == "first"
warnings.simplefilter("ignore")
if (child := os.fork()) == 0:
    os.path.isfile, credential_files.READ_SECONDS_MAX = isfile, 30
    os._exit(token() != "second")
assert os.waitpid(child, 0)[1] == 0
"""


@pytest.mark.parametrize("threads", ["native", pytest.param("gevent", marks=pytest.mark.slow)])
def test_a_hanging_read_blocks_neither_a_forked_child_nor_the_exit(tmp_path, threads):
    (file := tmp_path / "token").write_text("first")
    subprocess.run([sys.executable, "-c", HANGING_PROGRAM, file, threads], check=True, timeout=90)
