"""Durable steps that run in a transaction of Django's ORM."""

import threading
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from typing import Any, Final, ParamSpec, TypeVar
from uuid import UUID

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, IntegrityError, connections, transaction
from django.utils.encoding import force_str
from msgspec import structs

from raftq.app.durable.sql.guard import AUTOCOMMIT, TransactionGuard, is_write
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
from raftq.app.serialization.value_channels import log_once
from raftq.client.arguments.iterables import strings
from raftq.client.arguments.times import Duration
from raftq.client.arguments.user_warnings import warn_caller
from raftq.django.django_internals import is_from_test_case

P = ParamSpec("P")
R = TypeVar("R")
_shared_connection: Final = threading.RLock()
"""Keeps concurrent steps from interleaving their savepoints on the connection of a test."""


def transactional(
    function: Callable[P, R], /, using: str = DEFAULT_DB_ALIAS, *, also_writes: Sequence[str] = ()
) -> Callable[P, R]:
    """Wrap a step's function, so that its changes to the database happen exactly once.

    The function runs in `transaction.atomic`, and the step's value is committed together with its
    changes. If the step raises, nothing was committed, and nothing will be. This needs
    `"raftq.django"` in INSTALLED_APPS, and its migrations.

    Example:
        def debit(account: int, cents: int) -> None:
            Entry.objects.create(account_id=account, cents=-cents)

        run.step("debit", transactional(debit), account, cents)

    Args:
        function: A plain `def`, which `astep` runs in a thread. It may run several times.
        using: The database alias. Defaults to "default".
        also_writes: The aliases of other databases that the function writes to. Such writes are
            not part of the transaction, and may be repeated. An undeclared one causes a warning.

    Returns:
        The function to pass to `step` or `astep`. It cannot be called directly.
    """
    database = _Database(function, using, strings("also_writes", also_writes))
    return transactional_step(database, function)


def prune(older_than: Duration = "30d", using: str = DEFAULT_DB_ALIAS) -> int:
    """Delete the old rows of transactional steps in small batches, and return their number.

    Args:
        older_than: The age from which a row is deleted. It must exceed the age of any backup that
            you may restore, and of any dead task that you may retry. Defaults to 30 days.
        using: The database alias. Defaults to "default".
    """
    old, total = _rows(using).filter(written_at_ms__lt=cutoff_ms(older_than)), 0
    while ids := list(old.values_list("id", flat=True)[:PRUNE_BATCH_ROWS]):
        total += old.filter(id__in=ids).delete()[0]
    return total


def _rows(using: str) -> Any:
    if not apps.is_installed("raftq.django"):
        raise InvalidStep('add "raftq.django" to INSTALLED_APPS, and run `manage.py migrate`')
    return apps.get_model("raftq", "TransactionalStep").objects.using(using)


class _Database:
    def __init__(
        self, function: Callable[..., object], using: str, also_writes: Sequence[str]
    ) -> None:
        self._function: Final = function
        self._using: Final = using
        self._also_writes: Final = also_writes

    def read(self, row_id: UUID) -> StepRow | None:
        with self._transaction():
            matching = _rows(self._using).filter(id=row_id)
            columns = matching.values(*StepRow.__struct_fields__).first()
        if columns is None:
            return None
        value = columns.pop("value")  # Some drivers return a memoryview.
        return StepRow(**columns, value=None if value is None else bytes(value))

    def write(self, write: RowWrite) -> None:
        with self._transaction():
            self._write(write)

    def run(self, args: Sequence[object], kwargs: Mapping[str, object], finish: Finish) -> None:
        with self._transaction(), ExitStack() as stack:
            if connections[self._using].vendor == "sqlite":
                # Take the write lock now. SQLite does not wait for it once a transaction has read.
                _rows(self._using).filter(id=UUID(int=0)).update(step="")
            guard = self._guard(stack)
            value = self._function(*args, **kwargs)
            if transaction.get_rollback(self._using):
                raise InvalidStep(
                    "the function of a transactional step returned although its transaction must "
                    "be rolled back; raise to roll back, or use atomic() to undo only a part"
                )
            guard.finish()
            self._write(finish(value))

    def _guard(self, stack: ExitStack) -> TransactionGuard:
        """Pass this thread's SQL statements to a new guard, until `stack` is closed."""
        own = connections[self._using]

        def query(sql: str) -> object:
            cursor = stack.enter_context(own.cursor())
            cursor.execute(sql)
            return cursor

        def check(execute: Any, sql: Any, params: object, many: bool, context: Any) -> object:
            alias, cursor = context["connection"].alias, context["cursor"].cursor
            text = sql.as_string(cursor) if hasattr(sql, "as_string") else sql  # From psycopg.sql.
            statement = force_str(text, errors="replace")
            if alias == own.alias:
                guard.check(statement)
            elif alias not in self._also_writes and is_write(statement):
                self._warn_of_write(alias)
            return execute(sql, params, many, context)

        guard = TransactionGuard(own.vendor, _rows(self._using).model._meta.db_table, query)
        for connection in connections.all():
            # Avoid Django's `execute_wrapper()`: it removes the last wrapper, even a later one.
            connection.execute_wrappers.append(check)
            stack.callback(connection.execute_wrappers.remove, check)
        return guard

    def _warn_of_write(self, alias: str) -> None:
        name = getattr(self._function, "__qualname__", type(self._function).__name__)
        message = (
            f"the transactional step {name} writes to the database {alias!r} outside its "
            f"transaction, so that write can happen twice; move it to a step with using={alias!r}, "
            f"or pass also_writes=[{alias!r}] if it is idempotent"
        )
        log_once("write_outside_transaction", name, message)
        warn_caller(message)

    def _write(self, write: RowWrite) -> None:
        connection, row, rows = connections[self._using], write.row, _rows(self._using)
        if connection.vendor == "postgresql":
            with connection.cursor() as cursor:
                cursor.execute(POSTGRESQL_LIMITS)
        if write.replaces is None:
            try:
                rows.create(**structs.asdict(row))
            except IntegrityError:
                raise RowChanged(row.step) from None
        elif not rows.filter(id=row.id, revision=write.replaces).update(**structs.asdict(row)):
            raise RowChanged(row.step)

    @contextmanager
    def _transaction(self) -> Generator[None]:
        is_shared = connections[self._using].allow_thread_sharing
        with _shared_connection if is_shared else nullcontext(), self._atomic():
            yield

    @contextmanager
    def _atomic(self) -> Generator[None]:
        """Run a block in a transaction of its own. Only a `TestCase` may have one around it."""
        connection: Any = connections[self._using]
        blocks = connection.atomic_blocks
        is_in_test = bool(blocks) and is_from_test_case(blocks[-1])
        options = connection.settings_dict["OPTIONS"]
        if connection.vendor == "sqlite" and options.get("autocommit") is True:
            raise InvalidStep(AUTOCOMMIT)  # The driver would ignore the commit of `atomic`.
        try:
            if not (is_in_test or connection.get_autocommit()):
                raise InvalidStep(
                    "a transactional step commits by itself, so it cannot run inside atomic() or "
                    "with AUTOCOMMIT turned off"
                )
            with transaction.atomic(self._using):
                yield
        except BaseException as error:
            # An interrupt may have arrived inside `atomic` itself, and left its transaction open.
            is_interrupt = not isinstance(error, Exception)
            if not is_in_test and (is_interrupt or _is_broken(connection)):
                connection.close()
            raise


def _is_broken(connection: Any) -> bool:
    return connection.connection is not None and not (
        connection.in_atomic_block or connection.is_usable()
    )
