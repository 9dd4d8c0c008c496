"""Runs pytest with raftq's plugin, even if an older installation does not register it."""

import os
import subprocess
import sys
from importlib.metadata import entry_points
from pathlib import Path

from tests.support.fork_server import Program

PLUGIN = "raftq.testing.pytest_plugin"
_IS_REGISTERED = any(each.value == PLUGIN for each in entry_points(group="pytest11"))
ARGUMENTS = () if _IS_REGISTERED else ("-p", PLUGIN)
_ONLY_PLUGIN = ("--disable-plugin-autoload", "-p", PLUGIN)


def start_pytest(
    directory: Path, *arguments: str, is_fresh: bool = False
) -> "subprocess.Popen[str]":
    """Start pytest in a directory. The caller must stop it.

    With `is_fresh`, it starts as for a user, and finds its plugins by itself.
    """
    # Other installed plugins take longer to load than the tests take to run.
    start, plugins = (subprocess.Popen, ARGUMENTS) if is_fresh else (Program, _ONLY_PLUGIN)
    return start(
        [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *plugins, *arguments],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(directory)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
