"""Runs a module of raftq with retention limits that a soak run reaches during its warm-up.

Usage: python -m tests.soak.short_limits MODULE [ARGUMENT]...

With the real limits, a node grows for hours before it levels off, which would hide a leak.
"""

import runpy
import sys
from importlib import import_module

from raftq.protocol.limits import KIB, MINUTE_MS

NAME = "tests.soak.short_limits"
LIMITS = {
    # This comes first, because other modules copy some limits when they are imported.
    "raftq.protocol.limits": {
        "RESULTS_KEPT_MAX": 500,
        "FORGOTTEN_KEPT_MAX": 2_000,
        "TOMBSTONE_MS": 3 * MINUTE_MS,
        "ANSWER_MEMORY_MS": 3 * MINUTE_MS,
        "WORKER_FORGOTTEN_AFTER_MS": 3 * MINUTE_MS,
        "EVENTS_KEPT_MAX": 20_000,
        "LOG_CACHE_BYTES": 512 * KIB,
        "FEED_CACHE_BYTES": 128 * KIB,
        "PAYLOAD_CACHE_BYTES": 512 * KIB,
        "RESULT_VALUE_BYTES_IN_MEMORY": 4 * KIB,
        "RESULT_VALUE_MS_IN_MEMORY": MINUTE_MS // 4,
    },
    "raftq.consensus.state_machine.hash_history": {"ENTRIES_KEPT_MIN": 4_096},
    "raftq.server.dashboard.charts": {"_COARSE_SAMPLES": 30},
    "raftq.server.access.audit": {"_CHANGES_MAX": 100},
}
CLIENT_LIMITS = {"raftq.client.transport.task_ids": {"_GENERATION": 1_000}}
CELERY_LIMITS = {"raftq.celery.chords": {"_CALLER_KEPT_SECONDS": 180}}


def shorten(limits):
    for module, values in limits.items():
        for name, value in values.items():
            getattr(import_module(module), name)  # This fails if the limit has been renamed.
            setattr(import_module(module), name, value)


def _shorten_node():
    shorten(LIMITS)
    link = import_module("raftq.server.history.link")
    original = link.module_command
    link.module_command = lambda module, **_: [*original(NAME), module]


def _shorten_history():
    shorten({"raftq.history.database": {"_PAGE_CACHE_KIB": 512}})
    import_module("raftq.history.statistics").KEPT_MS[MINUTE_MS] = 5 * MINUTE_MS


if __name__ == "__main__":
    del sys.argv[0]
    {"raftq.node.main": _shorten_node, "raftq.history.process": _shorten_history}[sys.argv[0]]()
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
