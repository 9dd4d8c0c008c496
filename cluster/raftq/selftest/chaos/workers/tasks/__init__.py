"""The App under test: `raftq worker raftq.selftest.chaos.workers.tasks:app`."""

from raftq.selftest.chaos.workers.tasks import durable, misbehaving, well_behaved
from raftq.selftest.chaos.workers.tasks.process_setup import BROKEN, set_up_process
from raftq.selftest.chaos.workers.tasks.registry import TASKS, app

__all__ = ["BROKEN", "TASKS", "app"]

# These are imported to register their tasks.
del misbehaving, well_behaved, durable

set_up_process()
