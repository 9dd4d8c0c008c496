"""Rejects the SQL statements that would take effect apart from a transactional step's row."""

import re
from collections.abc import Callable
from typing import Any, Final

from raftq.app.errors import InvalidStep

_MYSQL_NO_SAVEPOINT: Final = 1305
_QUOTED_OR_COMMENT: Final = re.compile(
    r"""'[^']*'|"[^"]*"|`[^`]*`|(\$\w*\$).*?\1|/\*.*?\*/|(--|# )[^\n]*""", re.DOTALL
)
_DDL: Final = r"(CREATE|DROP)(?!(\s+OR\s+REPLACE)?\s+TEMP)|ALTER|RENAME|TRUNCATE|GRANT|REVOKE"
_ENDS_TRANSACTION: Final = r"^;\s*END\b|;\s*(COMMIT|ABORT|ROLLBACK(?![\w\s]*\sTO\b))\b"
_ENDS_TRANSACTION_IN_MYSQL: Final = (
    rf"{_ENDS_TRANSACTION}|;\s*({_DDL}|BEGIN(?!\s+NOT)|START|LOCK|FLUSH|OPTIMIZE|REPAIR|CHECK"
    r"|ANALYZE\s+TABLE|SET\s[^;]*\bAUTOCOMMIT)\b"
)
"""MySQL also commits implicitly, for example before CREATE TABLE."""
_WRITES: Final = rf";\s*({_DDL})\b|[;()]\s*(INSERT|UPDATE|DELETE|MERGE|REPLACE)\s+\w"
_MYSQL_SETTINGS: Final = (
    "SELECT @@autocommit, (SELECT engine FROM information_schema.tables JOIN "
    "information_schema.engines USING (engine) WHERE table_schema = DATABASE() "
    "AND table_name = '{}' AND transactions <> 'YES')"
)
AUTOCOMMIT: Final = (
    "a transactional step needs transactions, but its connection is in autocommit mode; remove "
    "the driver's autocommit option and the isolation level AUTOCOMMIT"
)


class TransactionGuard:
    """Ensures that one call of a step's function does not end the transaction in which it runs.

    MySQL can also end a transaction implicitly, for example in a stored procedure. So the guard
    sets a savepoint there, and `finish` checks that it still exists.

    Args:
        vendor: The kind of database, such as "postgresql" or "mysql".
        table: The table of the steps' rows, which must support transactions.
        execute: Runs SQL in the step's transaction, and returns its cursor.
    """

    def __init__(self, vendor: str, table: str, execute: Callable[[str], Any]) -> None:
        self._is_mysql: Final = vendor in ("mysql", "mariadb")
        self._execute: Final = execute
        self._rejection_message: str | None = None
        if self._is_mysql:
            self._raise_if_mysql_cannot_roll_back(table)
            execute("SAVEPOINT raftq_step")

    def _raise_if_mysql_cannot_roll_back(self, table: str) -> None:
        """Raise InvalidStep if MySQL could not roll back a write to `table`."""
        settings = self._execute(_MYSQL_SETTINGS.format(table)).fetchall()
        ((is_autocommit, unsafe_engine),) = settings  # The engine is NULL if it has transactions.
        if is_autocommit:
            raise InvalidStep(AUTOCOMMIT)
        if unsafe_engine:
            raise InvalidStep(f"{unsafe_engine} has no transactions; convert {table} to InnoDB")

    def check(self, statement: str) -> None:
        """Raise InvalidStep if a statement would end the transaction, for example COMMIT."""
        keyword = self._keyword_that_ends_transaction(statement)
        if keyword is not None:
            # If the step's function catches this error, `finish` raises it again.
            self._rejection_message = (
                f"a transactional step cannot execute {keyword}, which would end its transaction; "
                "do that in another step"
            )
            raise InvalidStep(self._rejection_message)

    def _keyword_that_ends_transaction(self, statement: str) -> str | None:
        """Return "COMMIT" for "select 1; commit", for example, and None for harmless SQL."""
        if self._is_mysql:
            statement = re.sub(r"\\.", "", statement)  # An escaped quote does not end a literal.
        pattern = _ENDS_TRANSACTION_IN_MYSQL if self._is_mysql else _ENDS_TRANSACTION
        match = re.search(pattern, _normalize(statement))
        if match is None:
            return None
        return match[0].removeprefix(";").split()[0]  # A match looks like "; CREATE".

    def finish(self, has_open_savepoint: bool = False) -> None:
        """After the step's function has returned, raise InvalidStep if the step must not commit.

        Either the function tried to end its transaction and caught the InvalidStep for that, or
        MySQL has ended the transaction implicitly.

        Args:
            has_open_savepoint: Whether the function has left a savepoint of its own open.
                The MySQL check is then skipped, because it releases the guard's savepoint, which
                would release the function's savepoint too.
        """
        if self._rejection_message is not None:
            raise InvalidStep(self._rejection_message)
        if self._is_mysql and not has_open_savepoint:
            self._release_savepoint_or_raise()

    def _release_savepoint_or_raise(self) -> None:
        """Release the guard's savepoint. If it is gone, MySQL has ended the step's transaction."""
        try:
            self._execute("RELEASE SAVEPOINT raftq_step")
        except Exception as error:
            driver_error = error.__cause__ or error  # Django and SQLAlchemy wrap it.
            if _MYSQL_NO_SAVEPOINT not in driver_error.args:
                raise
            raise InvalidStep(
                "the server has ended the transaction of a transactional step; its function "
                "must not catch a deadlock, or call a procedure that commits or rolls back"
            ) from None


def is_write(statement: str) -> bool:
    """Return whether a SQL statement changes data or the schema."""
    return re.search(_WRITES, _normalize(statement)) is not None


def _normalize(statement: str) -> str:
    """Return SQL in upper case, without literals and comments, with ";" before each statement."""
    return ";" + _QUOTED_OR_COMMENT.sub(_placeholder, statement).upper()


def _placeholder(match: re.Match[str]) -> str:
    """Replace a comment with a space, and a quoted literal or name with a neutral word."""
    is_comment = match[0].startswith(("/*", "--", "#"))
    return " " if is_comment else " _ "
