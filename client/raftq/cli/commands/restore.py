"""`raftq restore`, `recover`, `inspect` and `backup verify`, which work on a node's files.

They run in a subprocess, because they need the broker's code, which the client side never imports.
"""

import subprocess
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from raftq.cli.inputs.options import AsJson
from raftq.common.interpreter import module_command
from raftq.common.paths import expand_home


def restore(
    file: Annotated[Path, typer.Argument(description="The backup.")],
    cluster: Annotated[
        str,
        typer.Option(description="All members of the new cluster, as for raftqd: id=host:port,…"),
    ],
    node_id: Annotated[str, typer.Option(description="The id of the node to restore.")] = "",
    data_dir: Annotated[
        str, typer.Option(description="Its data directory, which must be empty or missing.")
    ] = "",
    node: Annotated[
        list[str] | None,
        typer.Option(
            show_default=False, description="ID=DIR. Repeat to restore several nodes at once."
        ),
    ] = None,
    cluster_id: Annotated[
        str,
        typer.Option(
            description="The cluster id that was printed when the first node was restored. Omit it "
            "for the first node.",
        ),
    ] = "",
    no_history: Annotated[
        bool,
        typer.Option("--no-history", description="Do not restore FILE.history, even if it exists."),
    ] = False,
    no_groups: Annotated[
        bool,
        typer.Option(
            "--no-groups",
            description="Omit the list of extra groups, so that a drill cannot act on them.",
        ),
    ] = False,
    as_json: AsJson = False,
) -> None:
    """Restore a backup into the empty data directories of a new cluster.

    Restore every member before you start any. The new cluster has its own id, so its nodes never
    connect to the old cluster, and leases from the old cluster cannot be settled in the new one.

    If the backup was taken with --history, FILE.history is restored too.
    """
    named = {
        "--cluster": cluster,
        "--node-id": node_id,
        "--data-dir": data_dir,
        "--cluster-id": cluster_id,
    }
    options = [f"{name}={value}" for name, value in named.items() if value]
    options += [f"--node={spec}" for spec in node or ()]
    options += ["--no-history"] if no_history else []
    options += ["--no-groups"] if no_groups else []
    _run_program("raftq.node.restore", options, [file], as_json)


def recover(
    data_dir: Annotated[Path, typer.Argument(description="The data directory of a stopped node.")],
    file: Annotated[
        Path | None,
        typer.Argument(
            description="The backup file to write. Without it, only a report is printed."
        ),
    ] = None,
    yes_lose_data: Annotated[
        bool, typer.Option("--yes-lose-data", description="Do not ask for confirmation.")
    ] = False,
    as_json: AsJson = False,
) -> None:
    """UNSAFE: create a backup from one surviving node after a majority is permanently lost.

    Acknowledged tasks that had not reached this node are lost. Read docs/operating/backup.md
    first. The data directory is not modified.
    """
    flags = ["--yes-lose-data"] if yes_lose_data else []
    paths = [data_dir] if file is None else [data_dir, file]
    _run_program("raftq.node.recover", flags, paths, as_json)


def inspect(
    path: Annotated[
        Path, typer.Argument(description="A data directory, a file in one, or a backup.")
    ],
    as_json: AsJson = False,
) -> None:
    """Print the contents of a node's files without changing them."""
    _run_program("raftq.storage.inspect", [], [path], as_json)


def verify(
    file: Annotated[Path, typer.Argument(description="The backup.")], as_json: AsJson = False
) -> None:
    """Check and summarize a backup and any FILE.history. Exits with status 1 if one is damaged."""
    _run_program("raftq.node.verify", [], [file], as_json)


def _run_program(module: str, flags: list[str], paths: list[Path], as_json: bool) -> NoReturn:
    """Pass a command's options on to a module in a subprocess, and exit with its status."""
    command = [*module_command(module), *flags, *(["--json"] if as_json else []), "--"]
    raise typer.Exit(subprocess.run([*command, *map(expand_home, paths)], check=False).returncode)
