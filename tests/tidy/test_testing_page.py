"""The files in docs/guide/testing.md form a program whose tests pass."""

import re
from pathlib import Path

from tests.support.documentation.manual import Page
from tests.support.plugin import start_pytest

from raftq import testing

PAGE = Page("guide/testing.md")


def test_the_tests_of_the_page_pass(tmp_path: Path) -> None:
    PAGE.save_files(tmp_path)
    (configuration,) = PAGE.blocks("ini")
    (tmp_path / "pytest.ini").write_text(configuration)
    running = start_pytest(tmp_path, "-W", "error", "-q")
    output, _ = running.communicate(timeout=90)
    assert running.returncode == 0, output
    assert f"{PAGE.text.count('def test_')} passed" in output


def test_every_method_of_the_table_exists() -> None:
    methods = re.findall(r"^\| `(\w+)", PAGE.text, re.MULTILINE)
    assert methods
    assert [name for name in methods if not hasattr(testing.Testing, name)] == []
