"""Reads the code blocks of the manual's pages."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
DOCS = ROOT / "docs"


def _documents_in(directory):
    """Yield the Markdown files, without entering directories that an installer may be changing."""
    for path in directory.iterdir():
        if path.name.startswith(".") or path.name in ("node_modules", "build"):
            continue
        if path.suffix == ".md":
            yield path
        elif path.is_dir() and not path.is_symlink():
            yield from _documents_in(path)


DOCUMENTS = sorted(_documents_in(ROOT))
EXCERPTS = {
    "integrations/fastapi-flask.md": "mailing",
    "recipes/pydantic-ai.md": "assistant",
    "recipes/tenants.md": "tenants",
    **{f"recipes/{name}.md": name for name in ("checkout", "agent", "indexer", "subscription")},
}
"""The pages whose code is quoted from a directory of docs/examples, which `make lint` checks."""


class Page:
    """A page of the manual, given by its path below `docs`.

    A `python` block whose first line is a comment with a file name, such as `# shop.py`, is a
    file that the reader saves. Any other `python` block is a program that the reader runs. A `py`
    block is a fragment that needs something outside the page, such as a database. All of them are
    type-checked by tests/integration/docs/test_python_blocks.py.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.text = (DOCS / name).read_text("utf-8")
        self.files: dict[str, str] = {}
        self.programs: list[str] = []
        for block in self.blocks("python"):
            if named := re.match(r"# ([\w/]+\.py)\n", block):
                self.files[named[1]] = block
            else:
                self.programs.append(block)

    def blocks(self, language: str) -> list[str]:
        return re.findall(rf"^```{language}\n(.*?)^```$", self.text, re.M | re.S)

    def save_files(self, directory: Path) -> None:
        for name, source in self.files.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(source, "utf-8")


def documented_output(program: str) -> list[str]:
    """Return the lines that the comments after a program's `print` calls promise."""
    return re.findall(r"^ *print\(.*\)  # (.*)$", program, re.M)
