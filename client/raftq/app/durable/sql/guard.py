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
_ENDS: Final = r"^;\s*END\b|;\s*(COMMIT|ABORT|ROLLBACK(?![\w\s]*\sTO\b))\b"
_ENDS_IN_MYSQL: Final = (
    rf"{_ENDS}|;\s*({_DDL}|BEGIN(?!\s+NOT)|START|LOCK|FLUSH|OPTIMIZE|REPAIR|CHECK|ANALYZE\s+TABLE"
    r"|SET\s[^;]*\bAUTOCOMMIT)\b"
)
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
        self._problem = ""
        """The message of the latest rejection, or "" if there was none."""
        if self._is_mysql:
            settings = execute(_MYSQL_SETTINGS.format(table)).fetchall()
            ((is_autocommit, unsafe_engine),) = settings  # The engine is NULL if it is suitable.
            if is_autocommit:
                raise InvalidStep(AUTOCOMMIT)
            if unsafe_engine:
                raise InvalidStep(f"{unsafe_engine} has no transactions; convert {table} to InnoDB")
            execute("SAVEPOINT raftq_step")

    def check(self, statement: str) -> None:
        """Raise InvalidStep if a statement would end the transaction, for example COMMIT."""
        if self._is_mysql:
            statement = re.sub(r"\\.", "", statement)  # An escaped quote ends no literal.
        # MySQL also commits implicitly, for example before CREATE TABLE.
        ends_transaction = _ENDS_IN_MYSQL if self._is_mysql else _ENDS
        if match := re.search(ends_transaction, _keywords(statement)):
            keyword = match[0].removeprefix(";").split()[0]
            self._reject(f"execute {keyword}, which would end its transaction")

    def finish(self, has_open_savepoint: bool = False) -> None:
        """After the step's function has returned, raise InvalidStep if the step must not commit.

        Either the function tried to end its transaction and caught the InvalidStep for that, or
        MySQL has ended the transaction, which also removes the savepoint set at its start.

        Args:
            has_open_savepoint: Whether the function has left a savepoint of its own open.
                Releasing the guard's would release that one too, so the MySQL check is skipped.
        """
        if self._problem:
            raise InvalidStep(self._problem)
        if self._is_mysql and not has_open_savepoint:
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

    def _reject(self, action: str) -> None:
        """Raise InvalidStep, and remember it for `finish` in case the function catches it."""
        self._problem = f"a transactional step cannot {action}; do that in another step"
        raise InvalidStep(self._problem)


def is_write(statement: str) -> bool:
    """Return whether a SQL statement changes data or the schema."""
    return re.search(_WRITES, _keywords(statement)) is not None


def _keywords(statement: str) -> str:
    """Return SQL in upper case, without literals and comments, with ";" before each statement."""
    return ";" + _QUOTED_OR_COMMENT.sub(_placeholder, statement).upper()


def _placeholder(match: re.Match[str]) -> str:
    """Replace a comment with a space, and a quoted literal or name with a neutral word."""
    is_comment = match[0][0] in "/-#"
    return " " if is_comment else " _ "
