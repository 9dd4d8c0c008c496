"""Which statements a transactional step may execute."""

from unittest.mock import Mock

import pytest

from raftq import InvalidStep
from raftq.app.durable.sql.guard import TransactionGuard, is_write


def is_rejected(statement, vendor):
    guard = TransactionGuard(vendor, "steps", lambda _: Mock(fetchall=lambda: [(0, None)]))
    try:
        guard.check(statement)
    except InvalidStep:
        return True
    return False


def test_escaped_quote_does_not_end_a_string_in_mysql():
    assert not is_rejected(r"SELECT 'it\'s late; start now'", "mysql")


@pytest.mark.parametrize(
    ("statement", "places"),
    [
        ("SELECT (REPLACE (a, 'b', 'c')) FROM t WHERE (a) FOR UPDATE NOWAIT", ""),
        ("SELECT 'it''s; COMMIT', $a$; DROP TABLE t$a$ -- ; DELETE FROM t", ""),
        ("SELECT CASE WHEN (a) THEN 1 END, commit FROM t", ""),
        ('ROLLBACK TO SAVEPOINT "s1"', ""),
        ("CREATE TEMPORARY TABLE t (a int)", ""),
        ('/* traced */ update "t" SET autocommit = 1', "other"),
        ("WITH gone AS (DELETE FROM t RETURNING a) SELECT a FROM gone", "other"),
        ("WITH new AS (SELECT 1) INSERT INTO t SELECT * FROM new", "other"),
        ("-- note\n truncate t", "mysql other"),
        ("# note\nLOCK TABLE t WRITE", "mysql"),
        ("SET @@autocommit = 1", "mysql"),
        ("BEGIN", "mysql"),
        ("SELECT 1; COMMIT", "postgresql mysql"),
        ("END", "postgresql mysql"),
    ],
)
def test_statement_is_rejected_only_where_it_would_break_atomicity(statement, places):
    assert is_rejected(statement, "postgresql") == ("postgresql" in places)
    assert is_rejected(statement, "mysql") == ("mysql" in places)
    assert is_write(statement) == ("other" in places)
