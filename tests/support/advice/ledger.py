"""Compares the work that was done after following a message with what that message announced."""

import re
import shlex
from collections import Counter
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple


class Row(NamedTuple):
    section: str
    file: str
    words: str
    announces: dict[str, str]


def _read_rows():
    section = ""
    for line in Path(__file__).with_name("messages.txt").read_text().splitlines():
        if line.startswith("["):
            section = line.strip("[]")
        elif line and not line.startswith("#"):
            file, words, *rest = line.split(" | ")
            yield Row(section, file, words, dict(cell.split(": ") for cell in rest))


ROWS = list(_read_rows())


class Ledger:
    """Counts every payment, as a bank without idempotency keys would."""

    def __init__(self, test):
        self.owed, self.paid = set(), Counter()
        self._rows = [row for row in ROWS if row.section == test]
        self.unchecked = list(self._rows)
        self._followed = []

    def read(self, message):
        """Note that the test follows this message, which must be one of its rows, and return it."""
        rows = [row for row in self._rows if row.words in message]
        assert rows, f"this is not a message of the test: {message}"
        self._followed += [(row, message) for row in rows]
        return message

    def check(self, *, twice=(), lost=()):
        """Require exactly this harm, and that each message since the last check announced it."""
        expected = Counter(self.owed - set(lost)) + Counter(twice)
        assert dict(self.paid) == dict(expected), (self.paid - expected, expected - self.paid)
        assert self._followed
        for row, message in self._followed:
            for kind, harm in (("repeats", twice), ("loses", lost)):
                is_announced = kind in row.announces and row.announces[kind] in message
                assert is_announced or not harm, f"it {kind} {harm} without notice: {message}"
            self.unchecked = [other for other in self.unchecked if other != row]
        self._followed.clear()


@contextmanager
def ledger_of(request):
    """Yield a test's ledger, and require afterwards that the test has followed all of its rows."""
    ledger, failed_before = Ledger(request.node.originalname), request.session.testsfailed
    yield ledger
    assert not ledger.unchecked or request.session.testsfailed > failed_before, ledger.unchecked


def command_in(message, containing):
    """Return the arguments of a message's first `raftq` command that contains some words."""
    commands = re.findall(r"(?m)(?:`|^ +)raftq ([^`\n]+)", message)
    return shlex.split(next(command for command in commands if containing in command))
