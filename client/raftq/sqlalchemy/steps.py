"""Runs a step's function in a transaction of an engine or a session maker, sync or async."""

import inspect
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Concatenate, Final, ParamSpec, TypeVar, cast, overload
from uuid import UUID

from sqlalchemy import Connection, Engine, event
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from raftq.app.durable.transaction_guard import TransactionGuard
from raftq.app.durable.transaction_rows import Finish, RowWrite, StepRow
from raftq.app.durable.transactions import transactional_step
from raftq.app.errors import InvalidStep
from raftq.sqlalchemy import rows

P = ParamSpec("P")
R = TypeVar("R")
S = TypeVar("S", bound=Session)
A = TypeVar("A", bound=AsyncSession)
_ENDS_TRANSACTION: Final = (
    "the function of a transactional step must not commit or roll back; return to commit, raise "
    "to roll back, and use begin_nested() to undo only a part"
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
                return rows.read(handle, row_id)
        except DBAPIError:
            # The table may be missing. If another worker creates it first, the caller retries.
            with self._engine.begin() as handle:
                rows.create(handle)
                return rows.read(handle, row_id)

    def write(self, write: RowWrite) -> None:
        with self._engine.begin() as handle:
            rows.write(handle, write)

    def run(self, args: Sequence[object], kwargs: Mapping[str, object], finish: Finish) -> None:
        with self._engine.begin() as handle:
            with _Guard(handle) as guard:
                value = self._function(handle, *args, **kwargs)
                guard.flush(handle)
            rows.write(handle, finish(value))


class _AsyncDatabase:
    def __init__(self, engine: Any, function: Callable[..., object]) -> None:
        self._engine: Final = engine
        self._function: Final = function

    async def read(self, row_id: UUID) -> StepRow | None:
        try:
            async with self._engine.begin() as handle:
                row = await handle.run_sync(rows.read, row_id)
        except DBAPIError:
            async with self._engine.begin() as handle:
                await handle.run_sync(rows.create)
                row = await handle.run_sync(rows.read, row_id)
        return cast("StepRow | None", row)

    async def write(self, write: RowWrite) -> None:
        async with self._engine.begin() as handle:
            await handle.run_sync(rows.write, write)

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
            await handle.run_sync(rows.write, finish(value))


class _Guard:
    """Keeps a function from committing anything apart from the step's row."""

    def __init__(self, handle: rows.Handle) -> None:
        self._connection: Final = rows.begin(handle)
        self._transaction: Final = self._connection.get_transaction()
        vendor, execute = self._connection.dialect.name, self._connection.exec_driver_sql
        self._statements: Final = TransactionGuard(vendor, rows.TABLE_NAME, execute)
        if isinstance(handle, Session):
            event.listen(handle, "after_begin", self._reject_other_connection)

    def __enter__(self) -> "_Guard":
        event.listen(self._connection, "commit", self._reject_commit)
        event.listen(self._connection, "before_cursor_execute", self._check)
        return self

    def __exit__(self, *_error: object) -> None:
        event.remove(self._connection, "before_cursor_execute", self._check)
        event.remove(self._connection, "commit", self._reject_commit)

    def flush(self, handle: rows.Handle) -> None:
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
