"""The App under test: `raftq worker raftq.selftest.chaos.workers.tasks:app`."""

import faulthandler
import os
import signal
import sys

from raftq.selftest.chaos.workers.tasks import durable, misbehaving, well_behaved
from raftq.selftest.chaos.workers.tasks.attempt_log import DIRECTORY_VARIABLE, worker_directory
from raftq.selftest.chaos.workers.tasks.registry import TASKS, app

__all__ = ["BROKEN", "TASKS", "app"]

BROKEN = "broken"
"""While a file with this name is in a worker's directory, its children cannot import the App."""

# These are imported to register their tasks.
del misbehaving, well_behaved, durable

if DIRECTORY_VARIABLE in os.environ:
    if any("raftq.worker." in argument for argument in sys.orig_argv):
        # Make a worker process dump its thread stacks on SIGUSR1.
        faulthandler.register(signal.SIGUSR1, all_threads=True)
    if "raftq.worker.executors.child" in sys.orig_argv and (worker_directory() / BROKEN).exists():
        raise ImportError("a library is missing")
