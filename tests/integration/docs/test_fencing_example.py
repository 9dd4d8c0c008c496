"""The manual's fence rejects only stale attempts, with two Raft groups and a real worker."""

import runpy
import sqlite3
import time
from contextlib import closing
from itertools import groupby
from types import SimpleNamespace

import pytest
from tests.integration.worker.command import WorkerCommand
from tests.support.documentation.manual import Page
from tests.support.real_nodes.installations import installation, one_per_group

from raftq import Client
from raftq.protocol.placement import token_group


@pytest.fixture
def home(tmp_path):
    with installation(tmp_path / "nodes", 2, "prices") as started:
        yield started[0]


@pytest.fixture
def set_price(home, tmp_path, monkeypatch):
    Page("guide/safe-tasks.md").save_files(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("RAFTQ_ADDRESSES", home.addresses)
    example = runpy.run_path("prices.py", run_name="prices")
    with closing(sqlite3.connect("shop.db")) as database:
        database.executescript(example["SCHEMA"] + "INSERT INTO products VALUES ('tea', 0);")
    with example["app"]:
        yield example["set_price"]


@pytest.fixture
def worker(home, tmp_path):
    command = WorkerCommand(tmp_path, home.addresses)
    yield command
    command.end()


def price():
    with closing(sqlite3.connect("shop.db")) as database:
        return database.execute("SELECT cents FROM products").fetchone()[0]


def test_every_write_of_consecutive_tasks_in_alternating_groups_is_accepted(set_price, worker):
    worker.start_and_wait("prices:app")
    groups, deadline = [], time.monotonic() + 60
    while len(list(groupby(groups))) < 5:
        assert time.monotonic() < deadline, "the tasks did not alternate between the groups"
        cents = len(groups) + 1
        job = set_price.enqueue("tea", cents)
        job.result(60)
        assert price() == cents
        groups.append(token_group(job.status().token))


@pytest.mark.parametrize("group", [0, 1])
def test_a_stale_write_is_rejected_even_after_other_tasks_have_written(
    home, set_price, worker, monkeypatch, group
):
    job = one_per_group(lambda: set_price.enqueue("tea", 100), {group})[group]
    with Client(home.addresses) as client:
        for task in list(client.tasks()):
            if task.uuid != job.id:
                client.cancel(task.uuid)
        (lease,) = client.group(group).lease("prices", worker="frozen", lease="1s")
    stale = SimpleNamespace(task_id=lease.uuid, token=lease.token)
    monkeypatch.setitem(set_price.__wrapped__.__globals__, "current", lambda: stale)

    def write_in_turn(cents):
        other = set_price.enqueue("tea", cents)
        other.result(60)
        return other

    set_price("tea", 99)  # The attempt may write until a later one has.
    worker.start_and_wait("prices:app")
    job.result(60)
    with pytest.raises(RuntimeError):
        set_price("tea", 99)
    assert price() == 100
    for other_group in (0, 1):
        one_per_group(lambda: write_in_turn(200), {other_group})
        with pytest.raises(RuntimeError):
            set_price("tea", 99)
        assert price() == 200


def test_an_order_key_keeps_the_tasks_in_the_home_group_and_in_order(set_price, worker):
    ordered = set_price.options(spread=False, order_key="tea")
    jobs = [ordered.enqueue("tea", cents) for cents in range(1, 11)]
    worker.start_and_wait("prices:app")
    for job in jobs:
        job.result(60)
    assert price() == 10
    assert {token_group(job.status().token) for job in jobs} == {0}
