"""Run `raftqd` so that it moves every result from memory to disk at once."""

from contextlib import suppress

from raftq.node.main import main
from raftq.protocol import limits
from raftq.server.history import upkeep

if __name__ == "__main__":
    limits.RESULT_VALUE_BYTES_IN_MEMORY = limits.RESULT_VALUE_MS_IN_MEMORY = 0
    upkeep._INTERVAL_SECONDS = upkeep._REFILL_SECONDS_MIN = 0.1
    with suppress(ImportError):  # Released versions also run this program.
        from raftq.server.admission import result_release

        result_release._INTERVAL_SECONDS = 0.1
    main()
