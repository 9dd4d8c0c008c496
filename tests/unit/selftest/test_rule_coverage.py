"""Every rule in the code is documented and tested."""

import re

from tests.support.documentation.manual import ROOT, Page


def _rules_in_code() -> set[str]:
    """Return what is passed to `Violation`, or assigned to a variable `rule` for it."""
    found: set[str] = set()
    for path in (ROOT / "cluster/raftq/selftest/checks").glob("*.py"):
        text = path.read_text()
        found.update(re.findall(r'[Vv]iolation\(\s*"([a-z-]+)"', text))
        for line in re.findall(r"^ +rule = (.*)$", text, re.MULTILINE):
            found.update(re.findall(r'"([a-z-]+)"(?: if| else|$)', line))
    return found


def test_every_rule_is_explained() -> None:
    page = Page("development/checks.md").text
    rows = re.findall(r"^\| (`[^|]*`) \|", page, re.MULTILINE)
    explained = {name for row in rows for name in re.findall(r"`([a-z-]+)`", row)}
    assert explained == _rules_in_code()


def test_every_rule_has_a_test_that_violates_it() -> None:
    tests = [path.read_text() for path in (ROOT / "tests/unit/selftest").glob("test_*_checks.py")]
    tested = {name for text in tests for name in re.findall(r'"([a-z-]+)"', text)}
    assert _rules_in_code() - tested == set()
