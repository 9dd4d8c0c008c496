"""The example of the migration page runs, and its table names only options that exist."""

import re
import sys
from types import ModuleType

from tests.support.documentation.manual import Page, documented_output

from raftq.app.tasks.flows import Single
from raftq.app.tasks.options import CallOptions, DeclarationOptions
from raftq.protocol import limits

PAGE = Page("integrations/migrating.md")


def test_example_prints_the_documented_output(monkeypatch, capsys):
    receipts = ModuleType("receipts")
    monkeypatch.setitem(sys.modules, "receipts", receipts)
    exec(PAGE.files["receipts.py"], vars(receipts))
    program = PAGE.programs[0]
    enqueue, _, read_result = program.partition("print")
    names = {}
    with receipts.app.testing() as testing:
        exec(enqueue, names)
        testing.run_pending()
        exec("print" + read_result, names)
    assert capsys.readouterr().out.splitlines() == documented_output(program)


def test_max_attempts_none_is_the_queues_setting(monkeypatch, capsys):
    webhooks = ModuleType("webhooks")
    monkeypatch.setitem(sys.modules, "webhooks", webhooks)
    exec(PAGE.files["webhooks.py"], vars(webhooks))
    _, program = PAGE.programs
    with webhooks.app.testing():
        exec(program, {})
    assert capsys.readouterr().out.splitlines() == documented_output(program)
    assert f"max_attempts={limits.ATTEMPTS_MAX_LIMIT}" in PAGE.files["webhooks.py"]


def test_options_in_the_mapping_table_exist():
    table = PAGE.text.partition("## Find the raftq equivalent")[2]
    raftq_column = " ".join(re.findall(r"^\| (.*?) \|", table, re.M))
    named = set(re.findall(r"`([a-z_]+)[`=]", raftq_column))
    known = {*CallOptions.__annotations__, *DeclarationOptions.__annotations__, *dir(Single)}
    assert "max_attempts" in named
    assert named <= known
