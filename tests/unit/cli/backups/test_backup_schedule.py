"""The service that takes backups on a schedule."""

import subprocess
import sys

SIGNAL_IN_ANOTHER_THREAD = """
import signal, threading
from raftq.cli.backups.schedule import BackupSchedule

def run(self, interval_seconds):
    threading.Timer(0.2, signal.raise_signal, [signal.SIGTERM]).start()
    return 0

BackupSchedule.run = run
BackupSchedule(*[None] * 6).repeat(86_400)
"""


def test_service_stops_on_a_signal_that_does_not_interrupt_its_sleep():
    subprocess.run([sys.executable, "-c", SIGNAL_IN_ANOTHER_THREAD], check=True, timeout=30)
