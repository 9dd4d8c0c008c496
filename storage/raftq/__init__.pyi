# Makes pyright treat this directory as part of the `raftq` package, which client/raftq/__init__.py
# assembles at import time. Pyright prefers this stub, so it repeats the exports. Not installed.
from raftq.app import *  # noqa: F403
