"""The faults and the maintenance that a soak run goes through, one at a time."""

import json
import shutil
import signal
import time
from contextlib import contextmanager

from tests.soak import ledger
from tests.soak.events import UNWATCHED_QUEUE
from tests.soak.installation import wait_until
from tests.support.processes import children_of, command_line, descendants, is_running, signal_all

_FROZEN_SECONDS = 4
"""This exceeds an election and the lease of the fragile worker."""


def history_process(node):
    children = [pid for pid in children_of(node.pid) if is_running(pid)]
    return next((pid for pid in children if "raftq.history" in command_line(pid)), None)


@contextmanager
def _frozen(pids):
    signal_all(pids, signal.SIGSTOP)
    try:
        yield
    finally:
        signal_all(pids, signal.SIGCONT)


class Faults:
    """Each public method is a fault. It returns when the installation has recovered."""

    def __init__(self, installation, recorder, random):
        self._installation = installation
        self._client = installation.client
        self._worker = installation.programs["fragile"]
        self._recorder = recorder
        self._random = random
        self.archived = []
        """Tasks that no worker takes, and that every later backup must therefore contain."""

    @staticmethod
    def names():
        return [name for name in vars(Faults) if not name.startswith("_") and name != "names"]

    def _group(self):
        return self._random.choice(self._installation.groups)

    def _victim(self, group):
        """Choose a node that may be killed, and make it the leader half of the time."""
        node = self._random.choice(group.expendable)
        if self._random.random() < 0.5:
            self._lead(group, node)
        return node

    def _lead(self, group, node):
        client = self._client.group(group.number)
        wait_until(lambda: client.transfer_leadership(node.id), f"{node.id} leads")

    def _restart(self, group, *nodes):
        for node in nodes:
            node.start()
        group.wait_healthy()

    def kill_node(self):
        node = self._victim(group := self._group())
        node.kill()
        self._recorder.wait_for_progress(group.number)
        self._restart(group, node)

    def restart_node(self):
        node = self._victim(group := self._group())
        ledger.expect("clean-stop", node.stop(), 0)
        self._restart(group, node)

    def freeze_node(self):
        group = self._group()
        with _frozen([self._random.choice([group.wait_leader(), *group.nodes]).pid]):
            time.sleep(_FROZEN_SECONDS)
            self._recorder.wait_for_progress(group.number)
        group.wait_healthy()

    def rebuild_node(self):
        node = self._victim(group := self._group())
        node.kill()
        shutil.rmtree(node.directory)
        self._restart(group, node)

    def transfer_leadership(self):
        group = self._group()
        self._lead(group, group.nodes[0])

    def stop_home_group(self):
        self._stop_group(*self._installation.groups)

    def stop_extra_group(self):
        self._stop_group(*reversed(self._installation.groups))

    def _stop_group(self, group, other):
        for node in group.expendable:
            node.kill()
        time.sleep(_FROZEN_SECONDS)
        self._recorder.wait_for_progress(other.number)
        self._restart(group, *group.expendable)

    def kill_history(self):
        node = self._random.choice(self._group().expendable)
        pid = wait_until(lambda: history_process(node), "a history process runs")
        signal_all([pid], signal.SIGKILL)
        wait_until(lambda: history_process(node) not in (None, pid), "the history has restarted")

    def freeze_history(self):
        node = self._random.choice((group := self._group()).nodes)
        with _frozen([wait_until(lambda: history_process(node), "a history process runs")]):
            time.sleep(_FROZEN_SECONDS)
            self._recorder.wait_for_progress(group.number)

    def kill_worker(self):
        self._worker.kill()
        self._start_worker()

    def restart_worker(self):
        ledger.expect("clean-stop", self._worker.stop(), 0)
        self._start_worker()

    def _start_worker(self):
        self._worker.start()
        self._installation.wait_announced(self._worker)

    def reload_worker(self):
        signal_all([self._worker.pid], signal.SIGHUP)

    def freeze_worker(self):
        with _frozen(descendants(self._worker.pid)):
            time.sleep(_FROZEN_SECONDS)

    def take_backup(self):
        self._archive()
        run, count = self._installation.run, 0
        run("raftq.cli.main", "backup", "soak.backup", "--history", "--overwrite")
        for name in ("soak.backup", "soak.backup.group1"):
            queues = json.loads(run("raftq.cli.main", "backup", "verify", name, "--json"))["queues"]
            count += queues.get(UNWATCHED_QUEUE, {}).get("ready", 0)
        ledger.expect("complete-backups", count, len(self.archived))

    def _archive(self):
        self._client.spread_queue(UNWATCHED_QUEUE)
        for _ in range(4):
            self.archived += self._client.enqueue_spread(UNWATCHED_QUEUE, [b"keep"])
            time.sleep(0.15)  # A producer keeps to one group for a moment.
