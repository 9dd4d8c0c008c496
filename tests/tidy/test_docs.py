"""Links, paths and make targets in the documentation exist."""

import re
from pathlib import Path

import pytest
from tests.support.documentation.manual import DOCS, DOCUMENTS, ROOT

import raftq

LINK = re.compile(r"\]\(([^)#]+?)(?:#[^)]*)?\)")


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_links_to_files_lead_somewhere(document: Path) -> None:
    targets = [each for each in LINK.findall(document.read_text()) if "://" not in each]
    missing = [each for each in targets if not (document.parent / each).exists()]
    assert not missing, f"{document} links to files that do not exist: {missing}"


def test_every_page_can_be_reached_from_the_navigation() -> None:
    listed = re.findall(r'"([\w/-]+\.md)"', (ROOT / "zensical.toml").read_text())
    decisions = LINK.findall((DOCS / "decisions" / "index.md").read_text())
    reachable = {DOCS / each for each in listed} | {DOCS / "decisions" / each for each in decisions}
    assert set(DOCS.rglob("*.md")) <= reachable
    assert all(page.exists() for page in reachable)


def test_every_documented_make_target_exists() -> None:
    text = "".join(document.read_text() for document in DOCUMENTS)
    wanted = set(re.findall(r"(?:`|^)make ([a-z-]+)(?=`| +#| [A-Z]+=|$)", text, re.MULTILINE))
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert wanted and wanted <= targets


def test_the_api_reference_has_every_top_level_name() -> None:
    text = "".join(page.read_text() for page in DOCS.glob("reference/python*.md"))
    assert set(raftq.__all__) <= set(re.findall(r"^::: [\w.]+\.(\w+)$", text, re.MULTILINE))


def test_every_path_in_a_docstring_or_comment_exists() -> None:
    named: dict[str, str] = {}
    for directory in ("cluster", "storage", "client"):
        for path in (ROOT / directory).rglob("*.py"):
            for found in re.findall(r"\b(?:docs|tests)/[\w./-]+\.(?:md|py)", path.read_text()):
                named[found] = str(path)
    missing = {found: where for found, where in named.items() if not (ROOT / found).exists()}
    assert named and not missing
