"""Every kind of client authenticates with the token of its URL."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest
from kombu import Connection
from tests.support.asyncs import asynchronous
from tests.support.fakes.server_bench import serving

from raftq import App
from raftq.client import AsyncClient, Client
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.protocol.auth.credentials import token_hash
from raftq.protocol.errors import Forbidden, InvalidRequest
from raftq.server.access.authentication import Access, TokenFile

TOKEN = "hidden-0123456789"


def use_every_client(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTQ_TOKEN", "the-url-overrides-this")
    with Client(url) as client, App(url).new_client() as of_app:
        assert client.queues() == of_app.queues() == []
    with App(url, token="wrong").new_client() as client, pytest.raises(Forbidden):
        client.queues()
    monkeypatch.setenv("RAFTQ_ADDRESSES", url)
    with App().new_client() as of_app, ClusterUrl.parse("raftq://").client as of_bridge:
        assert of_app.queues() == of_bridge.queues() == []
    with Client() as client:
        assert client.queues() == []
    command = [sys.executable, "-m", "raftq", "queue", "list"]
    subprocess.run(command, env=os.environ, check=True, timeout=60, capture_output=True)


@asynchronous
async def test_the_token_of_a_url_is_sent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tokens = tmp_path / "tokens"
    tokens.write_text(f"app:{token_hash(TOKEN)}\n")
    async with serving(access=Access(TokenFile(tokens))) as bench:
        url = f"raftq://:{TOKEN}@127.0.0.1:{bench.native_port}/shop?lease=5s"
        async with AsyncClient(url) as client:
            assert await client.queues() == []
        await asyncio.to_thread(use_every_client, url, monkeypatch)


@asynchronous
async def test_a_client_without_addresses_connects_as_an_app_does(tmp_path, monkeypatch):
    tokens = tmp_path / "tokens"
    tokens.write_text(f"app:{token_hash(TOKEN)}\n")
    (tmp_path / "token").write_text(TOKEN)
    async with serving(access=Access(TokenFile(tokens))) as bench:
        address = f"127.0.0.1:{bench.native_port}"
        monkeypatch.setenv("RAFTQ_ADDRESSES", address)
        monkeypatch.setenv("RAFTQ_TOKEN_FILE", str(tmp_path / "token"))
        async with AsyncClient() as client:
            assert await client.queues() == []
        for rejected in (AsyncClient(token="wrong"), AsyncClient(address)):
            async with rejected:
                with pytest.raises(Forbidden):
                    await rejected.queues()
    monkeypatch.setenv("RAFTQ_TLS_CA", str(tmp_path / "missing.crt"))
    with pytest.raises(InvalidRequest, match=r"missing\.crt"):
        Client()


def test_kombu_reports_the_token_only_as_the_password() -> None:
    connection = Connection(f"raftq://:{TOKEN}@127.0.0.1:1;raftq://:{TOKEN}@127.0.0.1:2")
    assert TOKEN not in f"{connection!r} {connection.as_uri()}"
    details = connection.info()
    assert details.pop("password") == TOKEN
    assert TOKEN not in str(details)
    assert connection.clone().transport.url == connection.transport.url
