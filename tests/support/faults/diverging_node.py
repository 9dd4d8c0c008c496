"""Run `raftqd` with faults that a test switches on: `python diverging_node.py FLAGS`.

While the file `<data directory>.faulty` exists, the node applies an entry that names the queue
`right` to the queue `wrong`, or makes the replacement that the file's two words specify.
SIGALRM changes its state hash without any log entry. While `<data directory>.short` exists, its
memory is short.
"""

import signal
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.node.main import main
from raftq.node.resource_watch import MemoryWatch


def install_faults(switch: Path) -> None:
    """Patch the state machine of this process."""
    apply = Machine.apply
    current: list[Any] = []

    def faulty_apply(machine: Machine, raw: bytes, index: int) -> Applied:
        current[:] = [machine]
        with suppress(FileNotFoundError):
            old, new = switch.read_bytes().split() or (b"right", b"wrong")
            raw = raw.replace(old, new)
        return apply(machine, raw, index)

    def change_hash(*_: object) -> None:
        current[0]._table.hash ^= 1

    Machine.apply = faulty_apply  # type: ignore[method-assign, assignment]
    MemoryWatch.is_short = lambda _: switch.with_suffix(".short").exists()
    signal.signal(signal.SIGALRM, change_hash)


if __name__ == "__main__":
    install_faults(Path(sys.argv[sys.argv.index("--data-dir") + 1]).with_suffix(".faulty"))
    main()
