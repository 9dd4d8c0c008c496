"""Running clients of every kind connect to a node whose CA was replaced."""

import asyncio
import shutil
from contextlib import ExitStack

from tests.integration.server.test_token_rotation import ack_while_blocked
from tests.support.real_nodes.clusters import raftq_inside, wait_until
from tests.support.real_nodes.secured import SecuredCluster, make_certificates, replace

from raftq import App, Client
from raftq.client.consuming.cluster_url import ClusterUrl


def test_running_clients_use_the_new_ca(tmp_path, monkeypatch):
    with SecuredCluster(tmp_path, size=1) as cluster, ExitStack() as stack:
        (node,) = cluster.secured
        shutil.copy(cluster.ca, client_ca := tmp_path / "ca.crt")
        replace(tmp_path / "host.url", f"raftq://:{cluster.token}@{node.native}?tls_ca=ca.crt")
        monkeypatch.chdir(tmp_path)
        for name, value in (cluster.variables | {"RAFTQ_TLS_CA": "ca.crt"}).items():
            monkeypatch.setenv(name, value)
        bridge = ClusterUrl.parse(cluster.addresses).client
        clients = [Client(), Client("./host.url"), App().new_client(), bridge]
        for client in clients:
            stack.enter_context(client).enqueue("mail", b"before")
        subscriber = stack.enter_context(Client())
        monkeypatch.chdir("/")

        node.kill()
        make_certificates(tmp_path / "new", "n1")
        shutil.copytree(tmp_path / "new", cluster.certs, dirs_exist_ok=True)
        replace(client_ca, cluster.ca.read_text())
        node.start()
        wait_until(node.is_ready)

        with subscriber.events(queue="mail", timeout=60) as events:
            tasks = [client.enqueue("mail", b"after", timeout=60) for client in clients]
            assert [next(events).task_id for _ in tasks] == [task.id for task in tasks]
        asyncio.run(ack_while_blocked(clients[0]))

        # Like `backup take --every`, this process creates new clients while the file is incomplete.
        client_ca.write_text("")
        options = ["--address", str(tmp_path / "host.url"), "--timeout", "60"]
        backup = raftq_inside("backup", "take", str(tmp_path / "backup"), *options)
        assert backup.code == 0, backup.err
