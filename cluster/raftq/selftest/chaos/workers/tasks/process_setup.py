"""What a process of a chaos worker does when it imports the App."""

import faulthandler
import os
import signal
import sys

from raftq.selftest.chaos.workers.tasks.attempt_log import DIRECTORY_VARIABLE, worker_directory

BROKEN = "broken"
"""While a file with this name is in a worker's directory, its children cannot import the App."""


def set_up_process() -> None:
    if DIRECTORY_VARIABLE not in os.environ:
        return
    if any("raftq.worker." in argument for argument in sys.orig_argv):
        # Make a worker process dump its thread stacks on SIGUSR1.
        faulthandler.register(signal.SIGUSR1, all_threads=True)
    if "raftq.worker.executors.child" in sys.orig_argv and (worker_directory() / BROKEN).exists():
        raise ImportError("a library is missing")
