"""The rows of workers, which are processes. Their tasks are enqueued past the gateway."""

import subprocess
import sys
from functools import partial
from pathlib import Path

from tests.support.fork_server import Program
from tests.support.network_table import tasks
from tests.support.network_table.row import Row, eventually, url_of
from tests.support.processes import kill_tree
from tests.support.real_nodes.clusters import ENVIRONMENT

_RESULTS, _RESULT_BYTES, _PAYLOAD_BYTES = 4, 950_000, 1_000_000
_TIMEOUT, _LEASE = "3s", "12s"
"""On the slow link, one result or payload outlasts the timeout, and all results outlast a lease."""


class Worker(Row):
    bulk_bytes = _RESULTS * _RESULT_BYTES + _PAYLOAD_BYTES
    sender = staticmethod(tasks.app_sender)
    declaration = "app = tasks.app_tasks({url!r}, {queue!r})[0]"
    command = f"raftq worker served:app --lease {_LEASE}"
    size_of = staticmethod(len)

    def start(self):
        super().start()
        self._names, self._runs = [], self.directory / "runs"
        self._runs.touch()
        self._send = self.stack.enter_context(self.sender(url_of(self.cluster), self.queue))
        url = url_of(self.cluster, self.gateway, timeout=_TIMEOUT, lease=_LEASE)
        declaration = self.declaration.format(url=url, queue=self.queue)
        (self.directory / "served.py").write_text(f"from {__package__} import tasks\n{declaration}")
        with (self.directory / "worker.log").open("wb") as log:
            worker = Program(
                [sys.executable, "-m", *self.command.split()],
                cwd=self.directory,
                env=ENVIRONMENT | {"PYTHONPATH": str(Path(__file__).parents[3])},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.stack.callback(kill_tree, worker)
        eventually(self.connections, "the worker to connect")

    def _enqueue(self, payload_bytes, result_bytes):
        self._names.append(name := f"task-{len(self._names):03}")
        return self._send(name, tasks.random_text(payload_bytes), result_bytes)

    def _have_all_started(self):
        runs = self._runs.read_text().split()
        assert len(runs) == len(set(runs)), f"a task ran twice: {runs}"
        return sorted(runs) == self._names

    def _are_all_done(self):
        is_done = self.count("done") == len(self._names)
        return self._have_all_started() and is_done

    def _work(self, count, result_bytes, payload_bytes):
        """Finish tasks that were running when the fault began, and then lease a new one."""
        (hold := self.directory / "hold").touch()
        readers = [self._enqueue(0, result_bytes) for _ in range(count)]
        eventually(self._have_all_started, "the tasks to start")
        yield
        hold.unlink()
        eventually(self._are_all_done, "the results of the running tasks")
        self._enqueue(payload_bytes, 0)
        eventually(self._are_all_done, "a new task to finish")
        assert [self.size_of(read()) for read in readers] == [result_bytes] * count

    def small_work(self):
        return self._work(1, 100, 100)

    def bulk_work(self):
        return self._work(_RESULTS, _RESULT_BYTES, _PAYLOAD_BYTES)


class DurableWorker(Worker):
    """It sends step records and feed items instead of results. A node echoes each step record."""

    bulk_bytes = Worker.bulk_bytes + _RESULTS * (_RESULT_BYTES + tasks.FEED_ITEM_BYTES)
    sender = staticmethod(partial(tasks.app_sender, is_durable=True))
    size_of = int


class CeleryWorker(Worker):
    bulk_bytes = Worker.bulk_bytes + _PAYLOAD_BYTES // 3  # Kombu encodes a payload in base64.
    sender = staticmethod(tasks.celery_sender)
    declaration = "app = tasks.celery_task({url!r}, {queue!r}).app"
    command = f"celery -A served worker -P threads -c {_RESULTS} --without-mingle --without-gossip"


class DramatiqWorker(Worker):
    sender = staticmethod(tasks.dramatiq_sender)
    declaration = "broker = tasks.dramatiq_actor({url!r}, {queue!r}).broker"
    command = f"dramatiq served:broker --processes 1 --threads {_RESULTS}"
