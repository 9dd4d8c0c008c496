"""`raftq inspect`: run `raftq.storage.inspect` in a subprocess."""

from pathlib import Path
from typing import Annotated

import typer

from raftq.cli.options import AsJson
from raftq.cli.programs import run_program


def inspect(
    path: Annotated[Path, typer.Argument(help="A data directory, a file in one, or a backup.")],
    as_json: AsJson = False,
) -> None:
    """Print the contents of a node's files without changing them."""
    run_program("raftq.storage.inspect", [], [path], as_json)
