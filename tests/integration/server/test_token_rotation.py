"""Clients read a rotated token file again."""

import asyncio
import signal
from contextlib import ExitStack

import pytest
from tests.support.real_nodes.clusters import wait_until
from tests.support.real_nodes.secured import SecuredCluster, replace, token_line

from raftq import App, Client
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.keeper.handle import LeaseKeeper
from raftq.client.transport.credentials import credentials, read_token_file
from raftq.client.transport.urls import parse_url


def test_running_clients_use_the_new_token_once_the_old_one_is_revoked(tmp_path, monkeypatch):
    with SecuredCluster(tmp_path, size=1) as cluster, ExitStack() as stack:

        def save(token):
            replace(tmp_path / "token", token)
            replace(tmp_path / "host.url", f"raftq://:{token}@{node.native}?tls_ca=~/certs/ca.crt")

        (node,) = cluster.secured
        save(cluster.token)
        monkeypatch.chdir(tmp_path)
        monkeypatch.setenv("HOME", str(tmp_path))
        monkeypatch.setenv("RAFTQ_ADDRESSES", cluster.addresses)
        monkeypatch.setenv("RAFTQ_TOKEN_FILE", "token")
        monkeypatch.setenv("RAFTQ_TLS_CA", "~/certs/ca.crt")
        bridge = ClusterUrl.parse(cluster.addresses).client
        clients = [Client(), Client("~/host.url"), App().new_client(), bridge]
        for client in clients:
            stack.enter_context(client).enqueue("mail", b"before")
        monkeypatch.chdir("/")
        save("rq_new")
        replace(cluster.tokens, token_line("app", "rq_new"))
        node.send(signal.SIGHUP)
        wait_until(lambda: node.get("/v1/queues", "rq_new")[0] == 200, 60)
        for client in clients:
            client.enqueue("mail", b"after")
        assert len(list(bridge.tasks(queue="mail"))) == 2 * len(clients)
        asyncio.run(ack_while_blocked(clients[0]))


async def ack_while_blocked(client):
    (task,) = client.lease("mail", worker="blocked")
    keeper = LeaseKeeper.of(client._client, 1)
    with keeper.running():
        keeper.hold(task.token)
        keeper.record_ack(task.token)
        wait_until(lambda: client.task(task.uuid).state.value == "done", 20)


def test_the_last_token_is_kept_while_a_token_file_is_empty(tmp_path):
    file = tmp_path / "token"
    file.write_text("first")
    secrets = credentials(read_token_file(str(file), "token_file"), None)
    file.write_text("")
    assert secrets.hello_params("app")[-1] == "first"


@pytest.mark.parametrize("content", [None, "", "raftq://n1", "raftq://:foreign@elsewhere"])
def test_the_last_token_is_kept_while_the_file_has_none_for_this_cluster(tmp_path, content):
    file = tmp_path / "host.url"
    file.write_text("raftq://:first@n1")
    secrets = credentials(parse_url(str(file)).token, None)
    file.write_text("raftq://:second@n1,n2")
    assert secrets.hello_params("app")[-1] == "second"
    file.unlink()
    if content is not None:
        file.write_text(content)
    assert secrets.hello_params("app")[-1] == "second"
