"""One module for each `raftq` command or group of commands.

`raftq.cli.dispatch` has their table, from which `build` and `run` load them.
"""

from raftq.cli.dispatch import build as build
from raftq.cli.dispatch import run as run
