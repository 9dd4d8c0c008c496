"""Transactional steps in testing mode, on SQLite and on real PostgreSQL and MariaDB servers."""

import asyncio
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from operator import attrgetter

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker
from tests.support.frozen_errors import Frozen
from tests.support.mariadb import mariadb_url  # noqa: F401
from tests.support.postgres import new_database, postgres_server  # noqa: F401
from tests.support.replays import Down, retry, run_out

from raftq import App, DoNotRetry, InvalidStep, StepTimeout, TimeLimitExceeded, current
from raftq.app.durable.recording.recorder import StepRecorder
from raftq.app.durable.sql import transactions
from raftq.codecs import Encrypt, Offload
from raftq.protocol import limits
from raftq.sqlalchemy import aprune, metadata, prune, transactional

SECONDS = 60
INSERT = sa.text("INSERT INTO entries (cents) VALUES (:cents)")


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "entries"
    id: Mapped[int] = mapped_column(primary_key=True)
    cents: Mapped[int]


@dataclass
class Receipt:
    amount: Decimal


def debit(db, cents: int = 5) -> Receipt:
    db.execute(INSERT, {"cents": cents})
    return Receipt(Decimal(cents))


async def adebit(db, cents: int = 5) -> Receipt:
    await db.execute(INSERT, {"cents": cents})
    return Receipt(Decimal(cents))


def entries(engine):
    with engine.connect() as db:
        return db.scalars(sa.select(Entry.cents).order_by(Entry.id)).all()


@contextmanager
def engine_of(url):
    engine = sa.create_engine(url, poolclass=sa.NullPool)
    Base.metadata.drop_all(engine)
    Base.metadata.create_all(engine)
    with engine.begin() as db:
        db.exec_driver_sql("DROP TABLE IF EXISTS raftq_transactions")
    yield engine
    engine.dispose()


@pytest.fixture(scope="module")
def shared_url(postgres_server):  # noqa: F811
    return new_database(postgres_server)


@pytest.fixture
def postgres(shared_url):
    with engine_of(shared_url) as engine:
        yield engine


@pytest.fixture
def sqlite(tmp_path):
    with engine_of(f"sqlite:///{tmp_path}/shop.db?timeout=60") as engine:
        yield engine


@pytest.fixture
def mariadb(mariadb_url):  # noqa: F811
    with engine_of(mariadb_url) as engine:
        yield engine


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.fixture(params=["sqlite", slow("postgres"), slow("mariadb")])
def engine(request):
    return request.getfixturevalue(request.param)


@pytest.fixture(params=["engine", "sessions"])
def source(request, engine):
    return engine if request.param == "engine" else sessionmaker(engine)


@pytest.fixture
def async_engine(postgres):
    return create_async_engine(postgres.url, poolclass=sa.NullPool)


@pytest.fixture
def app():
    return App(backoff=0)


@pytest.fixture
def testing(app):
    with app.testing() as testing:
        yield testing


@pytest.fixture
def lose_record(monkeypatch):
    """Simulate a worker that dies between the first commit and its record in the cluster."""
    record_value = StepRecorder.record_value

    async def die(recorder, *_):
        monkeypatch.setattr(StepRecorder, "record_value", record_value)
        recorder._state.abandon_and_raise("the test killed the worker")

    monkeypatch.setattr(StepRecorder, "record_value", die)


def saga(app, step, *args, **options):
    """Enqueue a task that returns the `repr` of a step's value, or the class of its failure."""

    @app.durable(max_attempts=2)
    def task():
        try:
            return repr(current().options(**options).step("debit", step, *args))
        except Exception as error:
            return type(error).__name__

    return task.enqueue()


def outcome(testing, job):
    return job.result() if run_out(testing, job) == "done" else job.status().errors[-1]


PAID = repr(Receipt(Decimal(5)))


@pytest.mark.usefixtures("lose_record")
def test_committed_step_returns_its_typed_value_without_running_again(app, testing, engine, source):
    calls = []

    def counted(db) -> Receipt:
        calls.append(db)
        return debit(db)

    assert outcome(testing, saga(app, transactional(source, counted))) == PAID
    assert (entries(engine), len(calls)) == ([5], 1)


@pytest.mark.usefixtures("lose_record")
@pytest.mark.parametrize("kind", ["engine", "sessions", "sync engine"])
def test_async_task_commits_once(app, testing, postgres, async_engine, kind):
    step = {
        "engine": transactional(async_engine, adebit),
        "sessions": transactional(async_sessionmaker(async_engine), adebit),
        "sync engine": transactional(postgres, debit),
    }[kind]

    @app.durable
    async def task():
        return repr(await current().astep("debit", step, cents=5))

    assert (outcome(testing, task.enqueue()), entries(postgres)) == (PAID, [5])


def test_pending_objects_and_savepoints_belong_to_the_transaction(app, testing, engine):
    def add(session, fails: bool) -> None:
        with session.begin_nested():
            session.add(Entry(cents=1))
        with suppress(Down), session.begin_nested():
            session.add(Entry(cents=2))
            raise Down
        session.add(Entry(cents=3))
        if fails:
            raise Down

    @app.durable
    def task():
        run, step = current(), transactional(sessionmaker(engine), add)
        with suppress(Down):
            run.step("add", step, True)
        run.step("add", step, False)

    assert (outcome(testing, task.enqueue()), entries(engine)) == (None, [1, 3])


def commits(db) -> None:
    debit(db)
    db.commit()


def rolls_back(db) -> None:
    debit(db)
    db.rollback()


def returns_object(db):
    debit(db)
    return object()


def returns_other_type(db) -> int:
    return debit(db)


def returns_too_much(db) -> bytes:
    debit(db)
    return bytes(limits.STEP_BYTES_MAX + 1)


def follows_up(db) -> None:
    debit(db)
    current().follow_up(current().app.tasks[current().name].draft())


@pytest.mark.parametrize("function", [commits, rolls_back])
def test_function_cannot_end_the_transaction(app, testing, engine, source, function):
    job = saga(app, transactional(source, function))
    assert "InvalidStep: " in outcome(testing, job) and entries(engine) == []


@pytest.mark.parametrize(
    "function", [returns_object, returns_other_type, returns_too_much, follows_up, adebit]
)
def test_step_that_cannot_be_recorded_is_rolled_back(app, testing, sqlite, function):
    job = saga(app, transactional(sqlite, function))
    assert "InvalidStep: " in outcome(testing, job) and entries(sqlite) == []


@pytest.mark.usefixtures("lose_record")
def test_row_is_encrypted_and_may_hold_a_large_value(sqlite, tmp_path):
    app = App(codecs=[Encrypt([Encrypt.new_key()]), Offload(str(tmp_path / "values"))])
    text = "personal " * (limits.STEP_BYTES_MAX // 8)

    def export(db) -> str:
        debit(db)
        return text

    @app.durable
    def task():
        return current().step("export", transactional(sqlite, export)) == text

    with app.testing() as testing:
        assert (outcome(testing, task.enqueue()), entries(sqlite)) == (True, [5])
    with sqlite.connect() as db:
        assert b"personal" not in db.scalar(sa.text("SELECT value FROM raftq_transactions"))


def test_misuse_is_rejected(app, testing, postgres, async_engine, sqlite):
    with pytest.raises(InvalidStep, match="function of a step"):
        transactional(postgres, debit)(5)
    with postgres.connect() as db, pytest.raises(InvalidStep, match="got Connection"):
        transactional(db, debit)
    steps = [
        transactional(async_engine, adebit),
        transactional(postgres.execution_options(isolation_level="AUTOCOMMIT"), debit),
        transactional(
            sessionmaker(postgres, binds={Entry: sqlite}), lambda db: db.add(Entry(cents=1))
        ),
    ]

    @app.durable
    def task(index: int):
        current().step("debit", steps[index])

    for index, advice in enumerate(["astep", "autocommit", "default bind"]):
        assert advice in outcome(testing, task.enqueue(index))
    assert entries(postgres) == entries(sqlite) == []


# ---------------------------------------------------------------- drivers and servers


def step_with_driver(engine, driver, function, **options):
    """Return a step that runs a plain function through a sync or an async driver."""
    url = engine.url.set(drivername=f"{engine.name}+{driver}")
    if not url.get_dialect().is_async:
        return transactional(sa.create_engine(url, poolclass=sa.NullPool, **options), function)

    async def adapted(db, *args):
        await db.run_sync(function, *args)

    return transactional(create_async_engine(url, poolclass=sa.NullPool, **options), adapted)


@pytest.mark.parametrize(
    ("engine", "driver", "arguments", "is_rejected"),
    [
        ("sqlite", "pysqlite", {"isolation_level": None}, False),
        slow("sqlite", "aiosqlite", {"isolation_level": None}, False),
        slow("sqlite", "pysqlite", {"autocommit": False}, False),
        slow("sqlite", "pysqlite", {"autocommit": True}, True),
        slow("sqlite", "aiosqlite", {"autocommit": True}, True),
    ],
    indirect=["engine"],
)
def test_sqlite_driver_is_atomic_or_rejected(app, testing, engine, driver, arguments, is_rejected):
    check_driver(app, testing, engine, driver, arguments, is_rejected)


@pytest.mark.parametrize(
    ("engine", "driver", "arguments", "is_rejected"),
    [
        slow("postgres", "psycopg", {"autocommit": True}, True),
        slow("postgres", "psycopg_async", {"autocommit": True}, True),
        slow("postgres", "asyncpg", {}, False),
        slow("mariadb", "pymysql", {"autocommit": True}, True),
        slow("mariadb", "pymysql", {"autocommit": None}, True),
        slow("mariadb", "pymysql", {"init_command": "SET default_storage_engine=MyISAM"}, False),
        slow("mariadb", "asyncmy", {"autocommit": True}, True),
        slow("mariadb", "asyncmy", {}, False),
    ],
    indirect=["engine"],
)
def test_server_driver_is_atomic_or_rejected(app, testing, engine, driver, arguments, is_rejected):
    check_driver(app, testing, engine, driver, arguments, is_rejected)


def check_driver(app, testing, engine, driver, arguments, is_rejected):
    def pay(db, cents) -> None:
        debit(db, cents)
        if cents > 5:
            raise Down

    @app.durable
    async def task():
        step = step_with_driver(engine, driver, pay, connect_args=arguments)
        with suppress(Down):
            await current().astep("too much", step, 9)
        await current().astep("支払い", step, 5)
        return "paid"

    assert ("autocommit" if is_rejected else "paid") in outcome(testing, task.enqueue())
    assert entries(engine) == ([] if is_rejected else [5])


def debit_and_execute(app, testing, engine, statement):
    def function(db) -> None:
        debit(db)
        with suppress(Exception):
            db.exec_driver_sql(statement)

    @app.durable
    def task():
        return repr(current().step("debit", transactional(engine, function)))

    return outcome(testing, task.enqueue())


@pytest.mark.parametrize("statement", ["commit", "ROLLBACK", "TRUNCATE entries; COMMIT"])
def test_statement_cannot_end_the_transaction(app, testing, engine, statement):
    assert "InvalidStep" in debit_and_execute(app, testing, engine, statement)
    assert entries(engine) == []


def test_ddl_is_rejected_only_where_it_commits(app, testing, engine):
    result = debit_and_execute(app, testing, engine, "CREATE INDEX by_cents ON entries (cents)")
    expected = (True, []) if engine.name == "mysql" else (False, [5])
    assert ("InvalidStep" in result, entries(engine)) == expected


def test_rollback_by_the_server_is_noticed(app, testing, mariadb):
    assert "InvalidStep" in debit_and_execute(app, testing, mariadb, "EXECUTE IMMEDIATE 'ROLLBACK'")


def test_savepoint_may_stay_open(app, testing, engine, source):
    def function(db) -> Receipt:
        db.begin_nested()
        return debit(db)

    job = saga(app, transactional(source, function))
    assert (outcome(testing, job), entries(engine)) == (PAID, [5])


def test_table_without_transactions_is_rejected(app, testing, mariadb):
    with mariadb.begin() as db:
        metadata.create_all(db)
        db.exec_driver_sql("ALTER TABLE raftq_transactions ENGINE=MyISAM")
    assert "InnoDB" in debit_and_execute(app, testing, mariadb, "SELECT 1")
    assert entries(mariadb) == []


def test_deadlock_in_mariadb_is_retried(app, testing, mariadb):
    barrier, calls = threading.Barrier(2), []

    def add(db, first, second) -> None:
        update = sa.update(Entry).values(cents=Entry.cents + 1)
        db.execute(update.where(Entry.id == first))
        calls.append(first)
        if calls.count(first) == 1:
            barrier.wait(SECONDS)
        db.execute(update.where(Entry.id == second))

    @app.durable(max_attempts=1)
    async def task():
        run, step = current(), transactional(mariadb, add)
        await asyncio.gather(run.astep("up", step, 1, 2), run.astep("down", step, 2, 1))

    with mariadb.begin() as db:
        db.execute(INSERT, [{"cents": 5}] * 2)
    assert (outcome(testing, task.enqueue()), entries(mariadb)) == (None, [7, 7])


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize(
    ("engine", "driver", "attributes"),
    [
        ("sqlite", "pysqlite", "sqlite_errorname sqlite_errorcode args"),
        slow("mariadb", "pymysql", "args"),
        slow("postgres", "psycopg", "diag.constraint_name diag.column_name sqlstate"),
        slow("postgres", "psycopg2", "diag.constraint_name diag.column_name pgcode pgerror"),
        slow("postgres", "asyncpg", "__cause__.constraint_name __cause__.column_name sqlstate"),
    ],
    indirect=["engine"],
)
def test_replay_reads_the_details_of_an_error(app, testing, engine, driver, attributes, is_large):
    read, seen = attrgetter(*attributes.split()), []

    def violate(db) -> None:
        try:
            db.exec_driver_sql("INSERT INTO entries VALUES (1, 5), (1, 5)")
        except sa.exc.IntegrityError as error:
            error.params = [os.urandom(1000) for _ in range(50 * is_large)]
            raise

    @app.durable
    async def task():
        try:
            await current().astep("insert", step_with_driver(engine, driver, violate))
        except sa.exc.IntegrityError as error:
            seen.extend([read(error.orig), read(error.__cause__)])
        await current().asleep("pause", "1s")

    assert outcome(testing, task.enqueue()) is None
    assert seen[0][0] and seen == [seen[0]] * 4


# ---------------------------------------------------------------- uncertain outcomes


def around_commit(monkeypatch, engine, replacement):
    """Call `replacement(commit)` instead of the first commit that follows a debit."""
    do_commit, pending = engine.dialect.do_commit, []

    @sa.event.listens_for(engine, "before_execute")
    def note(_connection, statement, *_):
        if statement is INSERT:
            pending.append(True)

    def commit(connection):
        if not pending:
            return do_commit(connection)
        monkeypatch.setattr(engine.dialect, "do_commit", do_commit)
        return replacement(lambda: do_commit(connection))

    monkeypatch.setattr(engine.dialect, "do_commit", commit)


@pytest.mark.parametrize("arrives", [True, False])
def test_commit_without_a_reply_is_reread(app, testing, engine, monkeypatch, arrives):
    def lose(commit):
        if arrives:
            commit()
        raise engine.dialect.dbapi.OperationalError("the connection was lost")

    around_commit(monkeypatch, engine, lose)
    result = outcome(testing, saga(app, transactional(engine, debit)))
    assert (result, entries(engine)) == ((PAID, [5]) if arrives else ("OperationalError", []))


def test_outage_fails_the_attempt_without_reaching_handlers(app, testing, sqlite, monkeypatch):
    def refuse(*_):
        raise sqlite.dialect.dbapi.OperationalError("the server is down")

    def go_down(commit):
        commit()
        sa.event.listen(sqlite, "before_cursor_execute", refuse)
        refuse()

    around_commit(monkeypatch, sqlite, go_down)
    job = saga(app, transactional(sqlite, debit))
    error = outcome(testing, job)
    assert "TransactionInDoubt" in error and "the server is down" in error
    sa.event.remove(sqlite, "before_cursor_execute", refuse)
    assert (outcome(testing, retry(testing, job)), entries(sqlite)) == (PAID, [5])


def test_unrecorded_commit_of_a_cancelled_step_fails_the_attempt(app, testing, sqlite, monkeypatch):
    committed, released = threading.Event(), threading.Event()

    def stall(commit):
        commit()
        committed.set()
        released.wait(SECONDS)

    async def reject(*_):
        raise Down

    @app.durable
    async def task():
        step = asyncio.ensure_future(current().astep("debit", transactional(sqlite, debit)))
        await wait_for(committed)
        step.cancel()
        await step

    around_commit(monkeypatch, sqlite, stall)
    monkeypatch.setattr(StepRecorder, "record_value", reject)
    job = task.enqueue()
    testing.run_one()
    released.set()
    assert "Down" in "".join(job.status().errors)
    assert entries(sqlite) == [5]


def test_full_journal_after_the_commit_does_not_reach_handlers(app, testing, sqlite):
    half = bytes(limits.STEP_BYTES_MAX // 2)

    def large(db) -> bytes:
        debit(db)
        return half

    @app.durable
    def task():
        current().step("first", lambda: half)
        with suppress(Exception):
            current().step("debit", transactional(sqlite, large))

    assert "was not recorded" in outcome(testing, task.enqueue())


@contextmanager
def held_before_row(engine):
    """Hold a transaction that has passed all of the worker's checks, until the block ends."""
    reached, released, ended = threading.Event(), threading.Event(), threading.Event()

    @sa.event.listens_for(engine, "before_cursor_execute")
    def hold(connection, _cursor, statement, *_):
        if "set_config" in statement and not reached.is_set():
            reached.set()
            sa.event.listen(connection, "rollback", lambda _: ended.set())
            sa.event.listen(connection, "commit", lambda _: ended.set())
            released.wait(SECONDS)

    yield reached
    released.set()
    assert ended.wait(SECONDS)
    with engine.begin() as db:
        db.exec_driver_sql("LOCK TABLE entries")  # This waits for a commit in flight.


async def wait_for(event):
    assert await asyncio.to_thread(event.wait, SECONDS)


@pytest.mark.parametrize("has_failed_before", [False, True])
def test_cancelled_thread_cannot_commit_later(app, testing, postgres, has_failed_before):
    reached = None

    def fail(_db):
        raise Down

    @app.durable
    async def task():
        nonlocal reached
        if has_failed_before:
            with suppress(Down):
                await current().astep("debit", transactional(postgres, fail))
        with held_before_row(postgres) as reached:
            step = asyncio.create_task(current().astep("debit", transactional(postgres, debit)))
            await wait_for(reached)
            step.cancel()
            await asyncio.wait([step])
        return step.cancelled()

    assert (outcome(testing, task.enqueue()), entries(postgres)) == (True, [])


def test_timed_out_step_does_not_wait_for_its_function(app, testing, postgres):
    def blocked(db) -> None:
        debit(db)
        db.exec_driver_sql("SELECT pg_advisory_xact_lock(1)")

    with postgres.begin() as gate:
        gate.exec_driver_sql("SELECT pg_advisory_xact_lock(1)")
        job = saga(app, transactional(postgres, blocked), timeout=0.2)
        assert outcome(testing, job) == StepTimeout.__name__
    with postgres.begin() as db:
        db.exec_driver_sql("LOCK TABLE entries")
    assert entries(postgres) == []


@pytest.mark.parametrize("cause", ["step timeout", "time limit", "gather"])
def test_interruption_after_the_commit_is_not_a_failure(app, postgres, monkeypatch, cause):
    committed, released, timers = threading.Event(), threading.Event(), []

    def stall(commit):
        commit()
        committed.set()
        if not released.wait(SECONDS):
            unpaid.append("the step was not interrupted")

    async def interrupt():
        await wait_for(committed)
        if cause == "time limit":
            current().extend(0.001)
        timers[0].reschedule(0 if cause == "gather" else None)

    def expire_after_commit(timeout):
        """Start a step's timeout only when the test wants it to expire."""
        task = asyncio.current_task()
        if timeout._seconds == 1:
            timers.append(asyncio.create_task(wait_for(committed)))
            timers[-1].add_done_callback(lambda _: timeout._expire(task))

    @app.durable(timeout="1h")
    async def task():
        run, step = current(), transactional(postgres, debit)
        try:
            async with asyncio.timeout(None) as timer:
                if not timers:
                    timers.extend([timer, asyncio.create_task(interrupt())])
                if cause == "gather":
                    other = asyncio.sleep(0 if committed.is_set() else SECONDS)
                    return repr((await asyncio.gather(other, run.astep("debit", step)))[1])
                timeout = 1 if cause == "step timeout" else None
                return repr(await run.options(timeout=timeout).astep("debit", step))
        except TimeoutError, asyncio.CancelledError:
            await run.astep("mark unpaid", unpaid.append, True)
            return "unpaid"

    unpaid = []
    monkeypatch.setattr("raftq.app.durable.drivers.step_calls._Timeout.start", expire_after_commit)
    around_commit(monkeypatch, postgres, stall)
    with app.testing(realistic=True) as testing:
        result = outcome(testing, task.enqueue())
    released.set()
    assert (result, unpaid, entries(postgres)) == (PAID, [], [5])


@pytest.mark.parametrize("has_committed", [False, True])
def test_time_limit_reaches_a_thread_only_before_the_commit(
    app, engine, monkeypatch, has_committed
):
    handled = []

    def overrun(commit):
        if has_committed:
            commit()
        current().extend(0.001)
        for _ in range(100 * SECONDS):
            time.sleep(0.01)
        handled.append("the step was not interrupted")

    @app.durable(timeout="1h", max_attempts=1)
    def task():
        try:
            return repr(current().step("debit", transactional(engine, debit)))
        except TimeLimitExceeded:
            handled.append("time limit")
            raise

    around_commit(monkeypatch, engine, overrun)
    with app.testing(realistic=True) as testing:
        job = task.enqueue()
        if run_out(testing, job) == "dead" and has_committed:
            job = retry(testing, job)
        assert (outcome(testing, job) == PAID) == has_committed
    assert (handled, entries(engine)) == (([], [5]) if has_committed else (["time limit"], []))


def test_stale_run_that_reads_a_later_fence_does_not_start(app, testing, sqlite, monkeypatch):
    """The first run stalls before it reads the row, and a second one fails in the meantime."""
    read, calls = transactions.Transaction._query, []

    async def stall(transaction, *arguments):
        monkeypatch.setattr(transactions.Transaction, "_query", read)
        with testing.client() as client:
            client.requeue(transaction._attempt.token)
        with ThreadPoolExecutor(1) as other:
            other.submit(testing.run_one).result()
        return await read(transaction, *arguments)

    def fail_once(db) -> None:
        calls.append(debit(db))
        if len(calls) == 1:
            raise Down

    monkeypatch.setattr(transactions.Transaction, "_query", stall)
    monkeypatch.setattr("raftq.app.testing.call.InlineControl.is_lost", False)
    job = saga(app, transactional(sqlite, fail_once))
    assert (outcome(testing, job), len(calls), entries(sqlite)) == ("Down", 1, [])


def test_stale_run_does_not_start_while_another_worker_holds_the_lease(
    app, testing, sqlite, monkeypatch
):
    monkeypatch.setattr("raftq.app.testing.call.InlineControl.is_lost", False)

    @app.durable
    def task():
        with testing.client() as client:
            client.requeue(client.task(job.id).token)
            leases.extend(client.lease("default", worker="other", takes_steps=True))
        current().step("debit", transactional(sqlite, debit))

    job, leases = task.enqueue(), []
    testing.run_one()
    assert [lease.token for lease in leases] == [job.status().token]
    assert entries(sqlite) == []


# ---------------------------------------------------------------- concurrency


@pytest.mark.parametrize("conflicts", [2, 100])
def test_serialization_failure_is_retried_a_limited_number_of_times(
    app, testing, postgres, monkeypatch, conflicts
):
    calls = []

    def double(db) -> None:
        calls.append(db.scalar(sa.select(Entry.cents)))
        if len(calls) <= conflicts:
            with postgres.begin() as other:
                other.execute(sa.update(Entry).values(cents=Entry.cents + 1))
        db.execute(sa.update(Entry).values(cents=calls[-1] * 2))

    monkeypatch.setattr(transactions, "_PAUSE_SECONDS_MAX", 0)
    with postgres.begin() as db:
        debit(db)
    strict = postgres.execution_options(isolation_level="SERIALIZABLE")
    result = outcome(testing, saga(app, transactional(strict, double)))
    if conflicts == 2:
        assert (result, calls, entries(postgres)) == ("None", [5, 6, 7], [14])
    else:
        assert (result, len(calls)) == ("OperationalError", transactions.CONFLICT_TRIES_MAX)


def test_concurrent_steps_create_the_table_and_read_before_they_write(app, testing, engine):
    def append(db) -> None:
        db.scalar(sa.select(sa.func.count(Entry.id)))
        debit(db)

    @app.durable(max_attempts=1)
    async def task():
        step = transactional(engine, append)
        await asyncio.gather(*(current().astep(f"debit {n}", step) for n in range(8)))

    assert (outcome(testing, task.enqueue()), entries(engine)) == (None, [5] * 8)


# ---------------------------------------------------------------- which steps are the same


def test_only_from_step_repeats_a_committed_step(app, testing, sqlite, lose_record):
    @app.durable
    def task():
        with suppress(BaseException):
            current().step("debit", transactional(sqlite, debit))
        raise DoNotRetry

    job = task.enqueue()
    assert (run_out(testing, job), entries(sqlite)) == ("dead", [5])
    assert (run_out(testing, retry(testing, job)), entries(sqlite)) == ("dead", [5])
    run_out(testing, retry(testing, job, from_step="debit"))
    assert entries(sqlite) == [5, 5]


@pytest.mark.usefixtures("lose_record")
@pytest.mark.parametrize(
    ("earlier", "repair", "expected"),
    [
        ("sequence = sequence + 1", "UPDATE raftq_transactions SET sequence = 0", [5]),
        ("enqueued_at_ms = enqueued_at_ms - 1", "DELETE FROM raftq_transactions", [5, 5]),
    ],
)
def test_row_of_an_earlier_task_is_neither_used_nor_replaced_silently(
    app, testing, sqlite, earlier, repair, expected
):
    job = saga(app, transactional(sqlite, debit))
    testing.run_one()
    with sqlite.begin() as db:
        db.exec_driver_sql(f"UPDATE raftq_transactions SET {earlier}")
    assert "committed by an earlier task" in outcome(testing, job)
    with sqlite.begin() as db:
        db.exec_driver_sql(repair)
    assert (outcome(testing, retry(testing, job)), entries(sqlite)) == (PAID, expected)


def test_database_may_outlive_a_test_although_task_ids_repeat(app, sqlite):
    @app.durable
    def task():
        return repr(current().step("debit", transactional(sqlite, debit)))

    for _ in range(2):
        with app.testing(datetime(2030, 1, 1, tzinfo=UTC)) as testing:
            assert outcome(testing, task.enqueue()) == PAID
    assert entries(sqlite) == [5, 5]


@pytest.mark.usefixtures("lose_record")
def test_each_round_commits_once(app, testing, sqlite):
    @app.durable
    def task(period: int):
        run = current()
        run.step("debit", transactional(sqlite, debit), period)
        return run.again(period + 1) if period < 3 else None

    assert (outcome(testing, task.enqueue(1)), entries(sqlite)) == (None, [1, 2, 3])


@pytest.mark.usefixtures("lose_record")
def test_committed_step_with_other_arguments_has_diverged(app, testing, sqlite):
    amounts = iter([5, 6])

    @app.durable
    def task():
        current().step("debit", transactional(sqlite, debit), next(amounts))

    assert "committed with other arguments" in outcome(testing, task.enqueue())
    assert entries(sqlite) == [5]


def test_prune_deletes_only_old_rows(app, testing, engine, monkeypatch):
    @app.durable
    def task():
        for number in range(4):
            current().step(f"debit {number}", transactional(engine, debit))

    monkeypatch.setattr("raftq.sqlalchemy.steps.PRUNE_BATCH_ROWS", 2)
    assert prune(engine) == 0
    run_out(testing, task.enqueue())
    with engine.begin() as db:
        db.exec_driver_sql(
            "UPDATE raftq_transactions SET written_at_ms = 1 WHERE step <> 'debit 0'"
        )
    assert (prune(sessionmaker(engine)), prune(engine)) == (3, 0)
    if engine.name == "postgresql":
        with engine.begin() as db:
            db.exec_driver_sql("UPDATE raftq_transactions SET written_at_ms = 1")
        assert asyncio.run(aprune(create_async_engine(engine.url, poolclass=sa.NullPool))) == 1


def test_frozen_exception_rolls_back_and_stays_itself(app, testing, engine, source):
    def decline(db) -> None:
        debit(db)
        raise Frozen([7])

    @app.durable
    def pay() -> None:
        current().step("debit", transactional(source, decline))

    pay.enqueue()
    with pytest.raises(Frozen):
        testing.run_pending()
    assert entries(engine) == []


@pytest.mark.slow
@pytest.mark.parametrize("has_sessions", [False, True])
def test_frozen_exception_of_an_async_step_stays_itself(app, testing, async_engine, has_sessions):
    async def decline(db) -> None:
        await adebit(db)
        raise Frozen([7])

    @app.durable
    async def pay() -> None:
        source = async_sessionmaker(async_engine) if has_sessions else async_engine
        await current().astep("debit", transactional(source, decline))

    pay.enqueue()
    with pytest.raises(Frozen):
        testing.run_pending()
