"""Runs the commands that need the broker's code, which the client side never imports."""

import subprocess
from pathlib import Path
from typing import NoReturn

import typer

from raftq.common.interpreter import module_command
from raftq.common.paths import expand_home


def run_program(module: str, flags: list[str], paths: list[Path], as_json: bool) -> NoReturn:
    """Pass a command's options on to a module in a subprocess, and exit with its status."""
    command = [*module_command(module), *flags, *(["--json"] if as_json else []), "--"]
    raise typer.Exit(subprocess.run([*command, *map(expand_home, paths)], check=False).returncode)
