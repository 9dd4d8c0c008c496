"""The generated pages of docs/reference are up to date."""

import re
from functools import cache

import pytest
import typer
from tests.generators.http_reference import NOTES
from tests.generators.reference import DIRECTORY, pages, readable

from raftq.cli.commands import build
from raftq.protocol.errors import ERRORS_BY_CODE
from raftq.protocol.versions import Since

made_pages = cache(pages)


@pytest.mark.parametrize("name", sorted(made_pages()))
def test_a_generated_page_is_up_to_date(name: str) -> None:
    written = (DIRECTORY / name).read_text()
    assert written == made_pages()[name], "stale: run `python -m tests.generators.reference`"


def test_pages_do_not_depend_on_when_and_where_they_are_made() -> None:
    assert pages() == made_pages()
    assert "/home/" not in str(made_pages()) and not re.search(r"shell-\d", made_pages()["cli.md"])


def test_every_error_and_command_is_explained() -> None:
    text = made_pages()["errors.md"]
    assert all(f"`{code}`" in text for code in ERRORS_BY_CODE)
    commands = typer.main.get_command(build()).commands
    for name, command in commands.items():
        assert (f"## raftq {name}" in made_pages()["cli.md"]) != command.hidden, name


@pytest.mark.parametrize(
    ("name", "value", "shown"),
    [
        ("PAYLOAD_BYTES_MAX", 15 * 2**20, "15 MiB"),
        ("RESULT_RETENTION_MS", 3_600_000, "1 hour"),
        ("HTTP_IDLE_TIMEOUT_MS", 620_000, "620 seconds"),
        ("QUEUES_MAX", 100_000, "100,000"),
    ],
)
def test_a_limit_is_shown_in_its_largest_exact_unit(name: str, value: int, shown: str) -> None:
    assert readable(name, value) == shown


def test_every_note_belongs_to_an_existing_route() -> None:
    text = " ".join(made_pages()["http-api.md"].split())
    assert [route for route, note in NOTES.items() if note not in text] == []


def test_every_version_gate_names_a_feature_that_the_manual_lists() -> None:
    source = "".join(path.read_text() for path in (DIRECTORY / "../../cluster").rglob("*.py"))
    assert not re.findall(r"entry_version [<>]=? \d+|VersionGate\(\s*\d+", source)
    assert set(re.findall(r"\bSince\.(\w+)", source)) == set(Since.__annotations__)
    table = made_pages()["../operating/upgrading.md"].split("<!--")[1].upper()
    gated = set(re.findall(r"VersionGate\(\s*Since\.(\w+)", source))
    assert {name for name in gated if name.replace("_", " ") not in table} == {"BACKGROUND_ACKS"}
