"""The faults that are injected into workers while they run tasks."""

import asyncio
import os
import resource
import signal
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from operator import methodcaller
from pathlib import Path
from random import Random
from typing import Final

from raftq.protocol.limits import MIB
from raftq.selftest.chaos.workers.proxies import Proxies
from raftq.selftest.chaos.workers.tasks import BROKEN
from raftq.selftest.chaos.workers.tasks.misbehaving import FATAL
from raftq.selftest.chaos.workers.worker import (
    CAN_RELOAD,
    CHILD_PROCESS,
    LEASE_SECONDS,
    WorkerCommand,
    find_processes,
)

_BROKEN_SECONDS: Final = 10.0
_SPARE_BYTES: Final = 6 * MIB
"""Less than a thread needs for its stack."""


@dataclass(frozen=True, slots=True)
class FaultTarget:
    worker: WorkerCommand
    proxies: Proxies
    random: Random
    run_fatal_task: Callable[[str], Awaitable[None]]
    """Enqueues a task that breaks its worker process, and waits until it has finished."""

    async def outlive_leases(self) -> None:
        await asyncio.sleep(LEASE_SECONDS * self.random.uniform(1.2, 2.0))


async def freeze(target: FaultTarget) -> None:
    """Freeze the process groups of the worker processes until the leases have expired."""
    groups = {each.group for each in target.worker.processes()}
    _signal_groups(groups, signal.SIGSTOP)
    try:
        await target.outlive_leases()
    finally:
        _signal_groups(groups, signal.SIGCONT)


def _signal_groups(groups: set[int], number: signal.Signals) -> None:
    for group in groups:
        with suppress(ProcessLookupError):
            os.killpg(group, number)


async def kill_process(target: FaultTarget) -> None:
    """Kill the worker processes, which the supervisor then replaces."""
    _signal_groups({each.group for each in target.worker.processes()}, signal.SIGKILL)


async def kill(target: FaultTarget) -> None:
    target.worker.kill_all()
    await asyncio.sleep(target.random.uniform(0, 2))
    target.worker.start()


async def restart(signal_number: signal.Signals, target: FaultTarget) -> None:
    """Signal only the supervisor. Its processes must exit too, even if it is killed."""
    target.worker.send_signal(signal_number)
    await target.worker.wait_exit()
    target.worker.start()


async def reload(target: FaultTarget) -> None:
    (target.worker.directory / "changed.py").write_text(f"number = {target.random.random()}\n")


async def cut(target: FaultTarget) -> None:
    target.proxies.cut(target.worker.directory)
    try:
        await target.outlive_leases()
    finally:
        target.proxies.heal()


async def break_import(target: FaultTarget) -> None:
    """Kill the child processes, and make importing the App fail for a while."""
    broken: Path = target.worker.directory / BROKEN
    broken.touch()
    for each in find_processes(target.worker.directory):
        if CHILD_PROCESS in each.command:
            with suppress(ProcessLookupError):
                os.kill(each.pid, signal.SIGKILL)
    await asyncio.sleep(_BROKEN_SECONDS)
    broken.unlink()


async def starve(target: FaultTarget) -> None:
    """Limit memory briefly, so that a new worker process cannot start another thread."""
    if sys.platform != "linux":
        raise OSError("limiting another process requires Linux")
    old = {each.pid for each in target.worker.processes()}
    _signal_groups(old, signal.SIGKILL)
    while not (new := [each.pid for each in target.worker.processes() if each.pid not in old]):
        await asyncio.sleep(0.01)
    while len(list(Path(f"/proc/{new[0]}/task").iterdir())) < 2:  # Wait for its task thread.
        await asyncio.sleep(0.01)
    pages = int(Path(f"/proc/{new[0]}/statm").read_text().split()[0])
    free = resource.prlimit(new[0], resource.RLIMIT_AS)
    short = pages * resource.getpagesize() + _SPARE_BYTES, free[1]
    resource.prlimit(new[0], resource.RLIMIT_AS, short)
    await asyncio.sleep(1)
    for each in find_processes(target.worker.directory):  # Its children inherited the limit.
        with suppress(ProcessLookupError):
            resource.prlimit(each.pid, resource.RLIMIT_AS, free)


FAULTS: Final[dict[str, Callable[[FaultTarget], Awaitable[None]]]] = {
    "freeze": freeze,
    "kill": kill,
    "kill-process": kill_process,
    "kill-parent": partial(restart, signal.SIGKILL),
    "stop": partial(restart, signal.SIGTERM),
    "cut": cut,
    "break-import": break_import,
    "starve": starve,
    **({"reload": reload} if CAN_RELOAD else {}),
    **{name: methodcaller("run_fatal_task", name) for name in FATAL},
}
"""`reload` is omitted if watchfiles is not installed."""
