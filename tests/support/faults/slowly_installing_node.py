"""Run `raftqd` so that it keeps loading a snapshot while the file `DATA_DIR.hold` exists."""

import sys
import time
from pathlib import Path

from raftq.consensus.background.pausable import pause
from raftq.consensus.state_machine.snapshotter import Snapshotter
from raftq.node.main import main

if __name__ == "__main__":
    hold = Path(sys.argv[sys.argv.index("--data-dir") + 1]).with_suffix(".hold")
    load = Snapshotter.load

    def load_slowly(snapshotter):
        while hold.exists():
            time.sleep(0.005)
            pause()
        return load(snapshotter)

    Snapshotter.load = load_slowly
    main()
