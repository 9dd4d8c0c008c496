"""On every kind of connection, a dead one is replaced, and a slow one is left to finish.

The cells mostly wait, so the first test of a column runs all of its selected cells at once, and
each test reports the outcome of its own cell. Select cells with `-k`, for example
`-k "throttled and CeleryWorker and tls"`.
"""

import signal
import sys
import threading
import time
from concurrent.futures import Future, wait
from contextlib import ExitStack
from functools import partial

import pytest
from tests.support.faults.gateway import ProxiedConnection
from tests.support.network_table import clients, peers, workers
from tests.support.network_table.row import WAIT_SECONDS, eventually, new_cluster, start_cluster
from tests.support.network_table.tasks import using_bridges
from tests.support.processes import signal_all, suspend

# A client rightly leaves a node that gets no CPU for a second, which the slow column would report.
pytestmark = [
    pytest.mark.exclusive,
    pytest.mark.timeout(900),  # One test runs a whole column.
    pytest.mark.only_if(sys.platform == "linux", reason="needs socket filters and /proc"),
]

ROWS = (
    workers.Worker,
    workers.DurableWorker,
    workers.CeleryWorker,
    workers.DramatiqWorker,
    clients.BlockingProducer,
    clients.DirectProducer,
    clients.AsyncProducer,
    clients.CeleryProducer,
    clients.DramatiqProducer,
    clients.FeedReader,
    clients.EventReader,
    clients.ExtraGroup,
    peers.ForwardedCalls,
    peers.RaftPeers,
    peers.HistoryPeers,
)
PAUSE_SECONDS = 2
ROUNDS_MAX = 20
STALL_SECONDS = 0.2
"""With the intervals of `receiving` and of TLS records, such a stall can look like silence."""
REPEATS_MAX = 2
OVERHEAD = 0.1
"""The share of bytes for framing, TLS and heartbeats. One repeated bulk message exceeds it."""


class InterruptedTransfer(AssertionError):
    """The work was done once, but not in a single transfer on the connections under test."""


def prepare(work):
    next(work)
    return work


def finish(work):
    for _ in work:
        pass


def sent_bytes(connections):
    return sum(connection.sent_bytes for connection in connections)


def closed_among(connections):
    return [connection for connection in connections if connection.is_closed]


# ------------------------------------------------------------ the columns


def check_dead(cut, row, work):
    """Cut the connections again and again, until work has run into that twice and at every node."""
    gateway, dead, hit, rounds_with_hits = row.gateway, [], [], 0
    remaining = set(gateway.routes) if row.uses_any_node else set()
    for _ in range(ROUNDS_MAX):
        connections = row.connections_to_cut()
        # A client chooses its next node at random. Steer it to one that has not had its turn.
        wanted = remaining - {connection.target for connection in connections}
        gateway.rejected = gateway.routes.keys() - wanted if wanted else set()
        for connection in connections:
            cut(connection)
        dead.extend(connections)
        finish(work)
        eventually(lambda: not any(x.is_awaited() for x in dead), "dead connections to be closed")
        earlier, hit = hit, [connection for connection in dead if connection.has_lost_traffic()]
        rounds_with_hits += len(hit) > len(earlier)
        remaining -= {connection.target for connection in hit}
        if rounds_with_hits >= 2 and not remaining:
            return
        work = prepare(row.small_work())
    raise AssertionError(f"the work used only {hit} of {dead}")


def check_slow(row, work):
    gateway = row.gateway
    known, connections = len(gateway.connections), row.connections()
    before_bytes = sent_bytes(connections)
    gateway.throttle(connections, row.bytes_per_second)
    finish(work)
    # A worker opens and closes further connections, so that its lease extensions do not wait.
    original, connections = connections, connections + gateway.connections[known:]
    throttled_bytes = sent_bytes(connections) - before_bytes
    gateway.unthrottle()
    finish(row.small_work())  # A second copy that is still in a buffer arrives before this.
    if sent_bytes(connections) - before_bytes > row.bulk_bytes * (1 + OVERHEAD):
        raise InterruptedTransfer(f"bytes were sent twice: {connections}")
    if closed := closed_among(original):
        raise InterruptedTransfer(f"live connections were closed: {closed}")
    assert throttled_bytes > row.bulk_bytes / 2, "the work bypassed the slow link"


def check_paused(row, work, connections, resuming):
    before_bytes = sent_bytes(connections)
    working = in_thread(finish, work)
    resuming.wait()
    has_waited, has_sent = not working.done(), sent_bytes(connections) > before_bytes
    resuming.wait()
    working.result()
    assert connections and has_waited, "the work did not need the paused nodes"
    assert has_sent or not row.sends_requests, "nothing was sent to the paused nodes"
    finish(row.small_work())  # This also finds a duplicate that arrived late.
    if row.survives_pause:
        assert not closed_among(connections)


def start_paused(works):
    """Pause the nodes of all rows together, because some rows share them."""
    pids = {node.pid for row in works for node in row.other_side()}
    connections = {row: row.connections() for row in works}
    resuming = threading.Barrier(len(works) + 1, timeout=WAIT_SECONDS)
    try:
        suspend(*pids)
        cells = start_all(
            lambda row, work: check_paused(row, work, connections[row], resuming), works
        )
        time.sleep(PAUSE_SECONDS)
        resuming.wait()  # Between these two, the cells record what happened during the pause.
        resuming.wait()
    finally:
        signal_all(pids, signal.SIGCONT)
    return cells


def start_all(check, works, interval_seconds=0):
    def run(position, row):
        time.sleep(position * interval_seconds)
        check(row, works[row])

    return {row: in_thread(run, position, row) for position, row in enumerate(works)}


COLUMNS = {
    # Large requests that all complete at the same moment would stall the shared nodes.
    "throttled": partial(start_all, check_slow, interval_seconds=0.25),
    "paused": start_paused,
    "dropped": partial(start_all, partial(check_dead, ProxiedConnection.drop)),
    "swallowed": partial(start_all, partial(check_dead, ProxiedConnection.swallow)),
}


# ------------------------------------------------------------ running the table


def in_thread(function, *arguments):
    """Return the future of a call. Unlike in an executor, one that hangs does not block exit."""
    future = Future()

    def run():
        try:
            future.set_result(function(*arguments))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


def has_passed(future):
    return future.done() and future.exception() is None


def wait_and_detect_stall(futures):
    """Return whether this process, and with it every gateway, stalled while the cells ran."""
    deadline, has_stalled = time.monotonic() + 2 * WAIT_SECONDS, False
    while (now := time.monotonic()) < deadline and not all(x.done() for x in futures):
        time.sleep(0.02)
        has_stalled |= time.monotonic() - now > STALL_SECONDS
    return has_stalled


def was_interrupted(future):
    return future.done() and isinstance(future.exception(), InterruptedTransfer)


def warm_up(row, column, starting):
    """Remove the previous column's faults, and prepare work on connections that are in use."""
    if starting is not None:
        starting.result()
    row.gateway.rejected = set()
    for connection in row.gateway.connections:
        if connection.is_dead:
            connection.disconnect()
    finish(row.small_work())
    return prepare(row.bulk_work() if column == "throttled" else row.small_work())


class Table:
    """Runs columns. A row serves all of them, but is restarted after one of its cells failed."""

    def __init__(self, stack, new_directory):
        self._stack, self._new_directory = stack, new_directory
        self._clusters, self._rows = {}, {}

    def _row(self, kind, has_tls):
        if has_tls not in self._clusters:
            cluster = new_cluster(self._stack, self._new_directory("shared"), has_tls=has_tls)
            start_cluster(cluster)
            self._clusters[has_tls] = cluster
        if (kind, has_tls) not in self._rows:
            row = kind(self._clusters[has_tls], self._new_directory(kind.__name__))
            self._stack.enter_context(row.stack)
            self._rows[kind, has_tls] = row
        return self._rows[kind, has_tls]

    def run(self, column, keys, repeats=REPEATS_MAX):
        """Return the row and the future of the cell for each pair of a kind and `has_tls`."""
        rows = {key: self._row(*key) for key in keys}
        # Starting saturates the machine, and a first call has only three seconds to connect.
        starts = {row: in_thread(row.start) for row in rows.values() if row.gateway is None}
        wait(starts.values(), WAIT_SECONDS)
        cells = {row: in_thread(warm_up, row, column, starts.get(row)) for row in rows.values()}
        wait(cells.values(), 1.5 * WAIT_SECONDS)
        works = {row: cell.result() for row, cell in cells.items() if has_passed(cell)}
        cells |= COLUMNS[column](works)
        has_stalled = wait_and_detect_stall(cells.values())
        for key, row in rows.items():
            if not has_passed(cells[row]):
                self._rows.pop(key).stack.close()
        outcomes = {key: (row, cells[row]) for key, row in rows.items()}
        # A stalled gateway is silent rather than slow, so a reconnect was correct. No other
        # failure is repeated.
        interrupted = [key for key, row in rows.items() if was_interrupted(cells[row])]
        if interrupted and has_stalled and repeats:
            print("The machine stalled, so these cells are repeated:", interrupted)
            outcomes |= self.run(column, interrupted, repeats - 1)
        return outcomes


@pytest.fixture(scope="module")
def table(tmp_path_factory):
    with using_bridges(), ExitStack() as stack:
        yield Table(stack, tmp_path_factory.mktemp)


@pytest.fixture(scope="module", params=list(COLUMNS))
def column(request, table):
    selected = [item.callspec.params for item in request.session.items if item.path == request.path]
    keys = [(cell["kind"], cell["has_tls"]) for cell in selected if cell["column"] == request.param]
    return table.run(request.param, keys)


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize("kind", ROWS)
def test_work_finishes_once_despite_the_fault(column, kind, has_tls):
    row, cell = column[kind, has_tls]
    print("The last connections:", row.gateway and row.gateway.connections[-12:])
    for log in sorted(row.directory.rglob("*.log")):
        print(log, *log.read_text(errors="replace").splitlines()[-12:], sep="\n")
    assert cell.done(), "the cell did not finish"
    cell.result()
