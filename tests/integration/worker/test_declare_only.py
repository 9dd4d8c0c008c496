"""`raftq worker --declare-only` stores what a starting worker would."""

import asyncio

from raftq import App
from raftq.codecs import Encrypt
from raftq.local_cluster import LocalCluster
from raftq.worker.supervision.registration import declare_once


def test_arguments_of_a_declared_schedule_are_encrypted(tmp_path):
    with LocalCluster(tmp_path, size=1) as cluster:
        app = App(cluster.addresses, timeout=60, codecs=[Encrypt([Encrypt.new_key()])])

        @app.schedule(every="1h", args=["confidential"])
        @app.task
        def report(subject: str) -> None: ...

        assert asyncio.run(declare_once(app)) == 0
        with app.new_client() as client:
            stored = client.schedule("report").schedule.payload
    assert b"confidential" not in stored
    assert b"confidential" in app.decode(stored)
