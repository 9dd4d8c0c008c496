"""The table in docs/guide/tasks.md lists every task option in the right column."""

import re

from tests.support.documentation.manual import Page

from raftq.app.tasks.options import CALL_OPTIONS, TASK_OPTIONS


def test_the_table_lists_every_option_where_it_is_accepted():
    rows = re.findall(r"^\|.*\|(.*)\|(.*)\|(.*)\|$", Page("guide/tasks.md").text, re.M)
    both, decorator_only, call_only = (
        set(re.findall(r"`(\w+)`", " ".join(column))) for column in zip(*rows, strict=True)
    )
    assert both == TASK_OPTIONS & CALL_OPTIONS
    assert decorator_only == TASK_OPTIONS - CALL_OPTIONS
    assert call_only == CALL_OPTIONS - TASK_OPTIONS - {"at"}  # An alias of `not_before`.
