"""Conflicts, cancellations and misuse of transactional steps, as far as SQLite can show them."""

import asyncio
import threading
import time

import pytest
import sqlalchemy as sa
from tests.support.asyncs import until
from tests.support.cycles import cyclic_garbage
from tests.support.replays import Down, run_out

from raftq import App, InvalidStep, current
from raftq.sqlalchemy import transactional

SECONDS = 60


class SerializationFailure(Exception):
    sqlstate = "40001"


@pytest.fixture
def engine(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db?timeout=60", poolclass=sa.NullPool)
    with engine.begin() as db:
        db.exec_driver_sql("CREATE TABLE entries (cents)")
    return engine


def debit(db) -> str:
    db.exec_driver_sql("INSERT INTO entries VALUES (5)")
    return "paid"


def run_task(engine, function):
    """Return the result of a task and the number of committed entries."""
    app = App(backoff=0)
    with app.testing() as testing:
        job = app.durable(max_attempts=1)(function).enqueue()
        run_out(testing, job)
        with engine.connect() as db:
            return job.result(), db.scalar(sa.text("SELECT count(*) FROM entries"))


def test_a_transactional_step_leaves_its_run_in_no_reference_cycle(engine):
    def task():
        return current().step("debit", transactional(engine, debit))

    app = App()
    with app.testing() as testing, cyclic_garbage() as garbage:
        job = app.durable(task).enqueue()
        run_out(testing, job)
        assert job.result() == "paid"
    assert "DurableOperation" not in garbage


@pytest.mark.parametrize(("conflicts", "expected"), [(9, ("paid", 1)), (10, ("failed", 0))])
def test_conflict_is_tried_ten_times_with_backoff(engine, monkeypatch, conflicts, expected):
    calls, pauses, sleep = [], [], time.sleep

    def conflicting(db) -> str:
        calls.append(threading.get_ident())
        result = debit(db)
        if len(calls) <= conflicts:
            raise Down from SerializationFailure()
        return result

    def skip_pause(seconds):
        (pauses.append if threading.get_ident() in calls else sleep)(seconds)

    def task():
        with monkeypatch.context() as patch:
            patch.setattr(time, "sleep", skip_pause)
            try:
                return current().step("debit", transactional(engine, conflicting))
            except Down:
                return "failed"

    assert (run_task(engine, task), len(calls)) == (expected, 10)
    for pause, longest in zip(pauses, [0.02, 0.04, 0.08, 0.16, 0.32, 0.64, 1, 1, 1], strict=True):
        assert longest / 2 <= pause <= longest


def test_handler_of_a_cancelled_gather_does_not_compensate_a_committed_step(engine, monkeypatch):
    debits, compensations, commit = [], [], engine.dialect.do_commit
    committed, released = threading.Event(), threading.Event()

    def pay(db) -> str:
        debits.append(debit(db))
        return debits[-1]

    def commit_and_stall(connection):
        commit(connection)
        if debits and not committed.is_set():
            committed.set()
            released.wait(SECONDS)

    async def task():
        run = current()
        paying = run.astep("debit", transactional(engine, pay))
        if committed.is_set():
            return await paying
        both = asyncio.gather(asyncio.Event().wait(), paying)
        await until(committed.is_set, SECONDS)
        both.cancel()
        try:
            return await both
        except asyncio.CancelledError:
            return await run.astep("mark unpaid", compensations.append, True)
        finally:
            released.set()

    monkeypatch.setattr(engine.dialect, "do_commit", commit_and_stall)
    assert (run_task(engine, task), compensations) == (("paid", 1), [])


def test_transactional_needs_a_function_and_a_step(engine):
    with pytest.raises(InvalidStep, match="needs a function"):
        transactional(engine, "debit")
    with pytest.raises(InvalidStep, match="function of a step"):
        transactional(engine, debit)()
