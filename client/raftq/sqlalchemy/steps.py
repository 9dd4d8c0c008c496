"""Runs a step's function in a transaction of an engine or a session maker, sync or async."""

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Concatenate, Final, ParamSpec, TypeAlias, TypeVar, cast, overload
from uuid import UUID

import sqlalchemy as sa
from msgspec import structs
from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from raftq.app.durable.sql.guard import AUTOCOMMIT, TransactionGuard
from raftq.app.durable.sql.rows import (
    POSTGRESQL_LIMITS,
    PRUNE_BATCH_ROWS,
    Finish,
    RowChanged,
    RowWrite,
    StepRow,
    cutoff_ms,
)
from raftq.app.durable.sql.transactions import transactional_step
from raftq.app.errors import InvalidStep
from raftq.client.arguments.times import Duration
from raftq.sqlalchemy.sqlalchemy_internals import has_autocommit_level

P = ParamSpec("P")
R = TypeVar("R")
S = TypeVar("S", bound=Session)
A = TypeVar("A", bound=AsyncSession)
_ENDS_TRANSACTION: Final = (
    "the function of a transactional step must not commit or roll back; return to commit, raise "
    "to roll back, and use begin_nested() to undo only a part"
)
Handle: TypeAlias = Connection | Session

TABLE_NAME: Final = "raftq_transactions"
metadata: Final = sa.MetaData()
"""Contains the table `raftq_transactions`. Add it to Alembic's `target_metadata`."""
_table: Final = sa.Table(
    TABLE_NAME,
    metadata,
    sa.Column("id", sa.Uuid, primary_key=True),
    sa.Column("task_id", sa.Uuid, nullable=False),
    sa.Column("step", sa.Unicode(128), nullable=False),
    sa.Column("revision", sa.Uuid, nullable=False),
    sa.Column("sequence", sa.BigInteger, nullable=False),
    sa.Column("enqueued_at_ms", sa.BigInteger, nullable=False),
    sa.Column("written_at_ms", sa.BigInteger, nullable=False, index=True),
    sa.Column("arguments", sa.String(64), nullable=False),
    sa.Column("value", sa.LargeBinary(2**24)),
    mysql_engine="InnoDB",
    mysql_charset="utf8mb4",
    mariadb_engine="InnoDB",
    mariadb_charset="utf8mb4",
)


@overload
def transactional(
    engine: Engine, function: Callable[Concatenate[Connection, P], R], /
) -> Callable[P, R]: ...
@overload
def transactional(
    engine: sessionmaker[S], function: Callable[Concatenate[S, P], R], /
) -> Callable[P, R]: ...
@overload
def transactional(
    engine: AsyncEngine, function: Callable[Concatenate[AsyncConnection, P], Awaitable[R]], /
) -> Callable[P, Awaitable[R]]: ...
@overload
def transactional(
    engine: async_sessionmaker[A], function: Callable[Concatenate[A, P], Awaitable[R]], /
) -> Callable[P, Awaitable[R]]: ...
def transactional(engine: object, function: Callable[..., object], /) -> Callable[..., Any]:
    """Wrap a step's function, so that its changes to the database happen exactly once.

    The step's value is committed together with those changes, in the table `raftq_transactions`,
    which is created on first use. If the step raises, nothing was committed, and nothing will be.

    Example:
        def debit(db: Connection, account: int, cents: int) -> None:
            db.execute(insert(entries).values(account=account, cents=-cents))

        run.step("debit", transactional(engine, debit), account, cents)

    Args:
        engine: An `Engine`, `sessionmaker`, `AsyncEngine` or `async_sessionmaker`.
        function: Receives a connection or a session, followed by the step's arguments. It is async
            if the engine is. It may run several times, and must not commit or roll back.

    Returns:
        The function to pass to `step` or `astep`. It cannot be called directly.

    Raises:
        InvalidStep: `engine` is something else, such as a connection or a session.
    """
    if isinstance(engine, Engine | sessionmaker):
        return transactional_step(_Database(engine, function), function)
    if isinstance(engine, AsyncEngine | async_sessionmaker):
        return transactional_step(_AsyncDatabase(engine, function), function)
    raise InvalidStep(
        f"transactional needs an engine or a session maker, but got {type(engine).__qualname__}"
    )


class _Database:
    def __init__(self, engine: Any, function: Callable[..., object]) -> None:
        self._engine: Final = engine
        self._function: Final = function

    def read(self, row_id: UUID) -> StepRow | None:
        try:
            with self._engine.begin() as handle:
                return _read_row(handle, row_id)
        except DBAPIError:
            # The table may be missing. If another worker creates it first, the caller retries.
            with self._engine.begin() as handle:
                _create_table(handle)
                return _read_row(handle, row_id)

    def write(self, write: RowWrite) -> None:
        with self._engine.begin() as handle:
            _write_row(handle, write)

    def run(self, args: Sequence[object], kwargs: Mapping[str, object], finish: Finish) -> None:
        with self._engine.begin() as handle:
            with _Guard(handle) as guard:
                value = self._function(handle, *args, **kwargs)
                guard.flush(handle)
            _write_row(handle, finish(value))


class _AsyncDatabase:
    def __init__(self, engine: Any, function: Callable[..., object]) -> None:
        self._engine: Final = engine
        self._function: Final = function

    async def read(self, row_id: UUID) -> StepRow | None:
        try:
            async with self._engine.begin() as handle:
                row = await handle.run_sync(_read_row, row_id)
        except DBAPIError:
            async with self._engine.begin() as handle:
                await handle.run_sync(_create_table)
                row = await handle.run_sync(_read_row, row_id)
        return cast("StepRow | None", row)

    async def write(self, write: RowWrite) -> None:
        async with self._engine.begin() as handle:
            await handle.run_sync(_write_row, write)

    async def run(
        self, args: Sequence[object], kwargs: Mapping[str, object], finish: Finish
    ) -> None:
        async with self._engine.begin() as handle:
            with await handle.run_sync(_Guard) as guard:
                pending = self._function(handle, *args, **kwargs)
                if not inspect.isawaitable(pending):
                    raise InvalidStep("an async engine needs a step function that is async def")
                value = await pending
                await handle.run_sync(guard.flush)
            await handle.run_sync(_write_row, finish(value))


class _Guard:
    """Keeps a function from committing anything apart from the step's row."""

    def __init__(self, handle: Handle) -> None:
        self._connection: Final = _begin(handle)
        self._transaction: Final = self._connection.get_transaction()
        vendor, execute = self._connection.dialect.name, self._connection.exec_driver_sql
        self._statements: Final = TransactionGuard(vendor, TABLE_NAME, execute)
        if isinstance(handle, Session):
            event.listen(handle, "after_begin", self._reject_other_connection)

    def __enter__(self) -> _Guard:
        event.listen(self._connection, "commit", self._reject_commit)
        event.listen(self._connection, "before_cursor_execute", self._check)
        return self

    def __exit__(self, *_error: object) -> None:
        event.remove(self._connection, "before_cursor_execute", self._check)
        event.remove(self._connection, "commit", self._reject_commit)

    def flush(self, handle: Handle) -> None:
        """Send a session's pending changes, after the function has returned."""
        if self._transaction is None or not self._transaction.is_active:
            raise InvalidStep(_ENDS_TRANSACTION)
        if isinstance(handle, Session):
            handle.flush()
        self._statements.finish(self._connection.in_nested_transaction())

    def _check(self, _connection: object, _cursor: object, statement: str, *_: object) -> None:
        self._statements.check(statement)

    def _reject_commit(self, connection: Connection) -> None:
        connection.invalidate()  # SQLAlchemy does not roll back after a commit has failed.
        raise InvalidStep(_ENDS_TRANSACTION)

    def _reject_other_connection(self, _session: object, _: object, other: Connection) -> None:
        if other is not self._connection:
            other.invalidate()
            raise InvalidStep(
                "a transactional step can use only the default bind of its session; use another "
                "step for each other database"
            )


# ------------------------------------------------------------ the statements that use the table


def _connection_of(handle: Handle) -> Connection:
    return handle.connection() if isinstance(handle, Session) else handle


def _begin(handle: Handle) -> Connection:
    """Return the connection of a new transaction, and ensure that it really is one."""
    connection = _connection_of(handle)
    driver: Any = connection.connection.driver_connection
    if connection.dialect.name == "sqlite":
        # The driver would begin only at the first write, which leaves out reads and savepoints.
        if not driver.in_transaction:
            # With its own autocommit, which aiosqlite hides, it ignores commits and rollbacks.
            connection.exec_driver_sql("BEGIN")
            connection.dialect.do_rollback(connection.connection)
            if driver.in_transaction:
                connection.exec_driver_sql("ROLLBACK")
                raise InvalidStep(AUTOCOMMIT)
            connection.exec_driver_sql("BEGIN IMMEDIATE")
    elif has_autocommit_level(connection) or getattr(driver, "autocommit", None) is True:
        raise InvalidStep(AUTOCOMMIT)
    return connection


def _create_table(handle: Handle) -> None:
    metadata.create_all(_begin(handle))


def _read_row(handle: Handle, row_id: UUID) -> StepRow | None:
    row = _connection_of(handle).execute(_table.select().where(_table.c.id == row_id)).first()
    return None if row is None else StepRow(*row)


def _write_row(handle: Handle, change: RowWrite) -> None:
    connection, row = _connection_of(handle), change.row
    if connection.dialect.name == "postgresql":
        connection.exec_driver_sql(POSTGRESQL_LIMITS)  # A frozen worker must not keep the lock.
    if change.replaces is None:  # Compare-and-swap: expect no row, or else this revision.
        try:
            connection.execute(_table.insert(), structs.asdict(row))
        except IntegrityError:
            raise RowChanged(row.step) from None
    else:
        update = _table.update().where(_table.c.id == row.id, _table.c.revision == change.replaces)
        if connection.execute(update, structs.asdict(row)).rowcount != 1:
            raise RowChanged(row.step)


def _delete_batch(handle: Handle, before_ms: int) -> int:
    connection, is_old = _begin(handle), _table.c.written_at_ms < before_ms
    if not sa.inspect(connection).has_table(_table.name, connection.schema_for_object(_table)):
        return 0
    ids = connection.scalars(sa.select(_table.c.id).where(is_old).limit(PRUNE_BATCH_ROWS)).all()
    return connection.execute(_table.delete().where(_table.c.id.in_(ids), is_old)).rowcount


def prune(engine: Engine | sessionmaker[Any], older_than: Duration = "30d") -> int:
    """Delete the old rows of transactional steps in small batches, and return their number.

    Args:
        engine: An engine or a session maker.
        older_than: The age from which a row is deleted. It must exceed the age of any backup that
            you may restore, and of any dead task that you may retry. Defaults to 30 days.
    """
    before_ms, total = cutoff_ms(older_than), 0
    while True:
        with engine.begin() as handle:
            deleted = _delete_batch(handle, before_ms)
        if not deleted:
            return total
        total += deleted


async def aprune(
    engine: AsyncEngine | async_sessionmaker[Any], older_than: Duration = "30d"
) -> int:
    """Async version of `prune`."""
    before_ms, total = cutoff_ms(older_than), 0
    while True:
        async with engine.begin() as handle:
            deleted: int = await handle.run_sync(_delete_batch, before_ms)
        if not deleted:
            return total
        total += deleted
