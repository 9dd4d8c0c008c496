"""Three real nodes with their workers, and the faults and upgrades that happen to them."""

import random
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack

from tests.support import processes
from tests.support.compatibility.released import UpgradableNode
from tests.support.documentation.manual import ROOT
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT

from raftq.common.interpreter import module_command
from raftq.local_cluster import LocalCluster

_WORKERS = 2
_LEASE_SECONDS = 1
_OUTAGE_SECONDS = 1.5
"""This is longer than a lease, so that a stopped worker loses its tasks."""


class Deployment:
    """Use it in `with`. Given a release, it starts on that version and can be upgraded."""

    def __init__(self, directory, seed, release=None, app="tests.support.oracle.worker_app:app"):
        self._app = app
        self._directory = directory
        self._random = random.Random(seed)
        self._release = release
        self.cluster = LocalCluster(directory / "nodes")
        if release:
            self.cluster.nodes[:] = [UpgradableNode(self.cluster, n, release) for n in (1, 2, 3)]
        self._workers = []
        """Every worker that was started. The last `_WORKERS` of them are in service."""
        self.events = Counter()

    def __enter__(self):
        with ExitStack() as stack:
            stack.callback(self.cluster.kill_all)
            stack.callback(self._kill_workers)
            self.cluster.start()
            for _ in range(_WORKERS):
                self._start_worker(self._release)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_error):
        self._stack.close()

    def _start_worker(self, release=None):
        # The released worker runs `finally` steps when it interrupts a task, so it gets the time
        # to finish its tasks.
        drain = "30s" if release else "10ms"
        command = module_command("raftq.cli.main")
        environment = ENVIRONMENT | {
            "RAFTQ_ADDRESSES": self.cluster.addresses,
            "PYTHONHASHSEED": str(self._random.randrange(1, 2**32)),
        }
        if release:
            command = [sys.executable, "-S", "-m", "raftq.cli.main"]
            environment |= release.environment
        command += ["worker", self._app, "--children", "3"]
        command += ["--lease", f"{_LEASE_SECONDS}s", "--drain", drain]
        with (self._directory / f"worker-{len(self._workers)}.log").open("wb") as log:
            self._workers.append(
                Program(command, cwd=ROOT, env=environment, stdout=log, stderr=log)
            )

    def _kill_workers(self):
        for worker in self._workers:
            processes.kill_tree(worker)

    # ------------------------------------------------------------ disruptions

    def faults(self):
        """Yield the faults in random order, each one once before any is repeated."""
        faults = [self.kill_leader, self.kill_worker, self.terminate_worker, self.stop_worker]
        while True:
            yield from self._random.sample(faults, len(faults))

    def upgrades(self):
        """Return the steps of a rolling upgrade, with workers and nodes in random order."""
        steps = [self.terminate_worker] * _WORKERS + [self.upgrade_node] * len(self.cluster.nodes)
        return self._random.sample(steps, len(steps))

    def disrupt(self, disruption):
        disruption()
        self.events[disruption.__name__] += 1

    def kill_leader(self):
        leader = self.cluster.wait_leader(60)
        leader.kill()
        leader.start()
        self.cluster.wait_ready(60)

    def kill_worker(self):
        processes.kill_tree(self._workers[-_WORKERS])
        self._start_worker()

    def terminate_worker(self):
        worker = self._workers[-_WORKERS]
        worker.terminate()
        self._start_worker()
        worker.wait(60)

    def stop_worker(self):
        family = processes.descendants(self._workers[-_WORKERS].pid)
        processes.signal_all(family, signal.SIGSTOP)
        time.sleep(_OUTAGE_SECONDS)
        processes.signal_all(family, signal.SIGCONT)

    def upgrade_node(self):
        next(node for node in self.cluster.nodes if node.is_old).upgrade()
        self.cluster.wait_ready(60)
