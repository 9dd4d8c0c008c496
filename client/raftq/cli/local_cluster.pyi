# The released import path, for type checkers; `raftq._aliases` provides it at run time.
from raftq.local_cluster import *  # noqa: F403
