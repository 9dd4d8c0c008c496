"""The entry point of `raftqd`.

Exit statuses: 0 stopped on request; 1 a bug; 2 an invalid setting; 3 an address is in use; 4 the
data directory is locked, inaccessible, or belongs to another node or cluster; 5 the data is corrupt
or has diverged, or the disk failed; 6 the node was removed from the cluster. `raftq.node.waiting`
can delay status 5.
"""

import asyncio
import logging
import os
import signal
import sys
from typing import Final, NoReturn

from raftq.common.platforms import not_on_windows

if sys.platform == "win32":  # The imports below would fail.
    sys.exit(f"raftqd: {not_on_windows('a node')}")

from raftq.common.system_errors import explained
from raftq.node.config import ConfigError, read_config, unknown_variables
from raftq.node.credentials import NodeCredentials
from raftq.node.data_directory import DataDirUnusable, open_data_dir
from raftq.node.logs import configure_logs
from raftq.node.process import RELOADING, STOPPING, CannotListen, Node
from raftq.node.runtime import (
    LoopMonitor,
    allow_many_files,
    collect_garbage_rarely,
    reexec_with_asserts,
    warn_of_slow_checksums,
)
from raftq.node.settings import NodeConfig
from raftq.node.waiting import FailureWait
from raftq.protocol.errors import (
    DataDirLocked,
    RemovedFromCluster,
    StorageError,
    UnsupportedFormat,
)

_log = logging.getLogger(__name__)

EXIT_BUG: Final = 1
EXIT_SETTING: Final = 2
EXIT_ADDRESS: Final = 3
EXIT_DATA_DIR: Final = 4
EXIT_STORAGE: Final = 5
EXIT_REMOVED: Final = 6


def main() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, RELOADING)
    reexec_with_asserts("raftq.node.main")
    try:
        config = read_config(sys.argv[1:], os.environ)
        failure_wait = FailureWait(os.environ, config.data_dir)
    except ConfigError as error:
        _fail(EXIT_SETTING, str(error))
    try:
        configure_logs(config.log_level, config.log_format, config.node_id, config.log_file)
    except OSError as error:
        _fail(EXIT_SETTING, f"log_file cannot be written: {explained(error)}")
    for name in unknown_variables(os.environ):
        _log.warning("unknown_variable", extra={"variable": name})
    collect_garbage_rarely()
    allow_many_files()
    warn_of_slow_checksums()
    try:
        loop_monitor = LoopMonitor()
        with asyncio.Runner(loop_factory=loop_monitor.new_loop) as runner:
            runner.run(_run(config, NodeCredentials(config), loop_monitor, failure_wait))
        _ignore_signals()
    except ConfigError as error:
        _fail(EXIT_SETTING, str(error))
    except RemovedFromCluster as error:
        _fail(EXIT_REMOVED, str(error))
    except (DataDirLocked, UnsupportedFormat, DataDirUnusable) as error:
        _fail(EXIT_DATA_DIR, str(error))
    except StorageError as error:
        failure_wait.wait_after(error)
        _fail(EXIT_STORAGE, str(error))
    except CannotListen as error:
        _fail(EXIT_ADDRESS, str(error))
    except OSError as error:
        _log.debug("node_failed", exc_info=True)
        _fail(EXIT_DATA_DIR, explained(error, config.data_dir))
    except MemoryError:
        _fail(EXIT_BUG, "there is not enough memory; see docs/operating/sizing.md")
    except Exception:
        _log.critical("node_failed", exc_info=True)
        _fail(EXIT_BUG, "this is a bug in raftq; the log above has the details")


async def _run(
    config: NodeConfig,
    credentials: NodeCredentials,
    loop_monitor: LoopMonitor,
    failure_wait: FailureWait,
) -> None:
    node = Node(config, open_data_dir(config), credentials, loop_monitor)
    # `run` installs its signal handlers before it first yields to the event loop.
    asyncio.get_running_loop().call_soon(failure_wait.record_stop_requests)
    await node.run()


def _ignore_signals() -> None:
    # Python restores the default handlers at exit, so a second SIGTERM would make a clean stop look
    # like a crash. The signals are ignored instead of blocked, because they could still be
    # delivered to a thread that is just exiting.
    for signal_number in STOPPING | RELOADING:
        signal.signal(signal_number, signal.SIG_IGN)


def _fail(code: int, text: str) -> NoReturn:
    _ignore_signals()
    print(f"raftqd: {text}", file=sys.stderr)
    sys.exit(code)


if __name__ == "__main__":
    main()
