"""`raftq inspect`: run `raftq.storage.inspect` in a subprocess."""

import subprocess
from pathlib import Path
from typing import Annotated

import typer

from raftq.cli.options import AsJson
from raftq.common.interpreter import module_command


def inspect(
    path: Annotated[Path, typer.Argument(help="A data directory, a file in one, or a backup.")],
    as_json: AsJson = False,
) -> None:
    """Print the contents of a node's files without changing them."""
    command = [*module_command("raftq.storage.inspect"), *(["--json"] if as_json else [])]
    finished = subprocess.run([*command, "--", str(path)], check=False)
    raise typer.Exit(finished.returncode)
