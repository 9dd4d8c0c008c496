"""Writes attempts of the past into the statistics of a history, which saves waiting for them."""

import sqlite3
from contextlib import closing
from math import ceil

from tests.support.real_nodes.nodes import wait_until

from raftq.history import database
from raftq.history.statistics import Tally


def count(db, rows):
    """Count rows of a time, a name, a queue, run times and optionally a number of failures."""
    tally = Tally(db)
    for at_ms, name, queue, times_ms, *failures in rows:
        counts = tally.counts(at_ms, name, queue)
        counts.runs += len(times_ms)
        counts.failures += sum(failures)
        counts.add_times(times_ms)
        counts.add_waits(each // 10 for each in times_ms)
    tally.write()


def wait_for_history(client):
    """Wait until the history has created its file, which can take longer than a read waits."""
    wait_until(lambda: client.statistics().coverage.is_available, "the history", 120)


def count_in_cluster(cluster, rows):
    """Count rows in the histories of running nodes. Call `wait_for_history` first."""
    for node in cluster.nodes:
        (path,) = node.directory.rglob(database.FILE_NAME)
        with closing(sqlite3.connect(path, timeout=60)) as db, db:
            db.execute("BEGIN IMMEDIATE")
            count(db, rows)


def exact_percentiles(values):
    ordered = sorted(values)
    return [ordered[ceil(share * len(ordered)) - 1] for share in (0.5, 0.95, 0.99)]
