"""docs/guide/transactions.md: the lock protects a transaction that outlasts `confirm_within`."""

import runpy
import sqlite3
from functools import partial

import pytest
from tests.support.documentation.manual import Page

from raftq import Conflict

SOURCE = Page("guide/transactions.md").files["shipping.py"]


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that loads the example, in which a wait for the lock fails immediately."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sqlite3, "connect", partial(sqlite3.connect, timeout=0))

    def load_source(source):
        path = tmp_path / "shipping.py"
        path.write_text(source)
        return runpy.run_path(str(path), run_name="shipping")

    return load_source


def commit_after_a_check(shipping, testing):
    with shipping["transaction"]() as database:
        job = shipping["ship"].enqueue("a chair")
        shipping["save_order"](database, job.id, "a chair")
        testing.advance("1m")
        assert testing.run_one() is not None
    return job


@pytest.mark.parametrize("is_confirmed", [True, False])
def test_a_slow_transaction_keeps_its_task(load, is_confirmed):
    shipping = load(SOURCE)
    with shipping["app"].testing() as testing:
        job = commit_after_a_check(shipping, testing)
        assert "database is locked" in job.status().errors[-1]
        if is_confirmed:
            job.confirm()
        testing.advance("1m")
        testing.run_pending()
        assert job.result() == "shipped a chair"


def test_a_task_whose_checks_all_timed_out_can_be_retried(load):
    shipping = load(SOURCE)
    with shipping["app"].testing() as testing, testing.client() as client:
        with shipping["transaction"]() as database:
            job = shipping["ship"].options(max_attempts=1).enqueue("a chair")
            shipping["save_order"](database, job.id, "a chair")
            testing.advance("1m")
            testing.run_one()
        assert job.status().state == "dead"
        client.retry(job.id)
        testing.advance("1m")
        testing.run_pending()
        assert shipping["ship"].job(job.id).result() == "shipped a chair"


def test_a_slow_transaction_loses_its_task_without_the_lock(load):
    shipping = load(SOURCE.replace("BEGIN IMMEDIATE", "BEGIN"))
    with shipping["app"].testing() as testing:
        job = commit_after_a_check(shipping, testing)
        assert job.status().state == "cancelled"
        with pytest.raises(Conflict):
            job.confirm()
