"""Loads all mutations, so that a run can apply one by name."""

from collections.abc import Generator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from pkgutil import iter_modules
from typing import Final

from raftq.selftest.patching import WatchedPatches, patched
from raftq.selftest.simulation.mutations.mutation import MUTATIONS as MUTATIONS

# Importing a module registers its mutations.
for _module in iter_modules([str(Path(__file__).parent)]):
    import_module(f"raftq.selftest.simulation.mutations.{_module.name}")


@contextmanager
def mutated(name: str | None) -> Generator[WatchedPatches]:
    """Apply a mutation during the block. None applies no mutation."""
    watched = WatchedPatches([] if name is None else MUTATIONS[name].patches())
    with patched(watched.patches):
        yield watched


UNSEEN: Final[dict[str, str]] = {
    "waiters-promises": "a lease that finds nothing costs a log entry and changes nothing",
    "give-back": "a lease whose caller has gone expires anyway; requeueing it is only faster",
    "boot-silence": "votes are durable and reads ask a quorum, so a node that votes at once after "
    "its start disturbs, at worst",
    "pickle": "nothing is unpickled; hostile bytes are tried at the peer port's own tests",
    "forwarding-ids": "PySyncObj's forwarding of commands is not used",
    "32-bit-journal": "PySyncObj's journal is not used",
    "code-versions": "PySyncObj's code versions are not used",
}
"""Safeguards that have no mutation, with the reason."""
