"""`tests/support/advice/messages.txt` lists every message that recommends a risky command."""

import ast
import re
from pathlib import Path

import pytest
from tests.support.advice.ledger import ROWS, Ledger
from tests.support.advice.scan import ROOT, all_strings, may_be_advice, python_strings


def test_each_message_has_a_row_and_each_row_one_message():
    messages = [(file, text) for file, text in all_strings() if may_be_advice(text)]
    matches = {
        (row.file, row.words): [x for x in messages if x[0] == row.file and row.words in x[1]]
        for row in ROWS
    }
    missing = set(messages).difference(*matches.values())
    assert not missing, f"add rows to tests/support/advice/messages.txt for {missing}"
    assert not {row: matched for row, matched in matches.items() if len(matched) != 1}


def test_each_section_has_a_test_with_a_ledger_or_a_reason():
    files = [*Path(__file__).parent.glob("test_*.py"), ROOT / "tests/dashboard/test_repair.py"]
    source = "".join(file.read_text() for file in files)
    tests = set(re.findall(r"def (test_\w+)\([^)]*\b(?:shop|ledger)\b", source))
    assert tests == {x.section for x in ROWS if not x.section.startswith("harmless: ")}


@pytest.mark.parametrize(
    "source",
    ['f"run `raftq task retry {id}`"', '"it is stuck; " "purge the queue"', '"pass --force"'],
)
def test_the_scan_finds_new_advice(source):
    assert any(map(may_be_advice, python_strings(ast.parse(f"raise Conflict({source})"))))


@pytest.mark.parametrize("twice", [[], ["rent"]])
def test_a_second_payment_needs_a_message_that_announces_it(twice):
    ledger = Ledger("test_release_to_older_code")
    ledger.read("release the tasks")
    ledger.owed.add("rent")
    ledger.paid["rent"] = 2
    with pytest.raises(AssertionError):
        ledger.check(twice=twice)
