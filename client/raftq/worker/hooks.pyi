# The released import path, for type checkers; `raftq._aliases` provides it at run time.
from raftq.app.hooks import *  # noqa: F403
