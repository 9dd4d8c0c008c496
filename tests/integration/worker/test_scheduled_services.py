"""Real workers run the schedules of a service that shares its cluster with another one."""

import signal
from contextlib import closing
from datetime import UTC, datetime

import pytest
from tests.integration.worker.command import WorkerCommand
from tests.support.real_nodes.clusters import wait_until
from tests.support.real_nodes.secured import make_token, token_line

from raftq import App, Conflict, Forbidden
from raftq.client import Client
from raftq.local_cluster import LocalCluster

SERVICE = """
from raftq import App, current

app = App(token="search")

def note():
    with open("marks", "a") as file:
        file.write(f"{current().name} {current().scheduled_at.isoformat()}\\n")

@app.schedule(every="1s", jitter="500ms")
@app.task(queue="search")
def cleanup() -> None:
    note()

@app.schedule(every="1s")
@app.task(queue="search")
async def on_loop() -> None:
    note()

class Jobs:
    @app.schedule(every="1s")
    @app.task(queue="search", execution="process")
    @staticmethod
    def in_child() -> None:
        note()
"""


def test_a_service_with_a_limited_token_gets_its_own_schedule_and_its_ticks(tmp_path):
    (tmp_path / "search.py").write_text(SERVICE)
    tokens = tmp_path / "tokens"
    tokens.write_text(
        f"{token_line('ops', 'ops')}\n{token_line('search', 'search')}:queue=search\n"
    )
    with (
        LocalCluster(tmp_path / "nodes", size=1, settings={"tokens-file": str(tokens)}) as cluster,
        Client(cluster.addresses, token="ops") as client,
    ):
        client.set_schedule("cleanup", "billing", b"", every="1d")
        worker = WorkerCommand(tmp_path, cluster.addresses)
        worker.start_and_wait("search:app")
        try:
            for name in ("cleanup.search", "on_loop", "in_child"):
                wait_until(lambda name=name: client.schedule(name).runs)
                tick = datetime.fromtimestamp(client.schedule(name).last_tick_at_ms / 1_000, UTC)
                mark = f"{name.partition('.')[0]} {tick.isoformat()}"
                wait_until(lambda mark=mark: worker.marks(mark))
        finally:
            worker.send(signal.SIGTERM)
            worker.wait()
        assert client.schedule("cleanup").schedule.queue == "billing"
        assert [each["schedule"] for each in worker.events("schedule_name_shared")] == [
            "cleanup.search"
        ]


CUSTOMERS = """
from raftq import App

app = App(token="worker")

@app.schedule(every="1d", args=[0])
@app.task(queue="mail", name="digest")
def digest(customer: int) -> None:
    with open("marks", "a") as file:
        file.write(f"digest {customer}\\n")
"""


def test_a_worker_runs_and_keeps_what_a_web_process_with_a_limited_token_saved(tmp_path):
    def digest(customer: int) -> None: ...

    (tmp_path / "customers.py").write_text(CUSTOMERS)
    tokens = tmp_path / "tokens"
    token, line = make_token("web", "--role", "operate", "--queue", "mail")
    tokens.write_text(f"{line}\n{token_line('worker', 'worker')}\n")
    with (
        LocalCluster(tmp_path / "nodes", size=1, settings={"tokens-file": str(tokens)}) as cluster,
        closing(App(cluster.addresses, token=token, spread=["mail"])) as web,
    ):
        task = web.task(queue="mail", name="digest")(digest)
        web.schedule(every="1s", name="c17").save(task, 17)
        revision = web.saved_schedule("c17").status.revision
        with pytest.raises(Forbidden):
            web.schedule(every="1s", name="c17").save(task.options(queue="billing"), 17)
        worker = WorkerCommand(tmp_path, cluster.addresses)
        worker.start_and_wait("customers:app")
        try:
            wait_until(lambda: worker.marks("digest 17"))
        finally:
            worker.send(signal.SIGTERM)
            worker.wait()
        assert worker.events("schedules_left_over") == []
        assert [saved.status.revision for saved in web.saved_schedules()] == [revision]
        with pytest.raises(Conflict):
            web.schedule(every="1s", name="digest").save(task, 17)
        assert web.delete_schedule("c17")
