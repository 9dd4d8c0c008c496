"""A worker of the demo: `python worker.py ADDRESS ACK_LOG`.

It computes statistics about the file that each task names. It appends the task id and fencing token
of each accepted ack to ACK_LOG, so that the demo can detect a task that was recorded twice.
"""

import asyncio
import logging
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TextIO

from survey import survey

from raftq.client import AckItem, AsyncClient, Duration, SettledTask, TaskState
from raftq.worker import Run, Worker

QUEUE = "survey"


class AckLoggingClient(AsyncClient):
    """A client that logs every accepted ack."""

    def __init__(self, address: str, ack_log: TextIO) -> None:
        super().__init__(address, name="demo-worker")
        self.task_ids: dict[int, bytes] = {}
        self._ack_log = ack_log

    async def ack_many(
        self, items: Sequence[AckItem], *, timeout: Duration | None = None
    ) -> list[SettledTask]:
        """Ack the tasks, and log the acks that the cluster accepted."""
        settled = await super().ack_many(items, timeout=timeout)
        for item, outcome in zip(items, settled, strict=True):
            if outcome.state is TaskState.DONE:
                print(self.task_ids[item.token].hex(), item.token, file=self._ack_log, flush=True)
        return settled


async def main(address: str, ack_log_file: str) -> None:
    """Run tasks until SIGTERM or Ctrl-C."""
    with open(ack_log_file, "a") as ack_log:
        client = AckLoggingClient(address, ack_log)

        async def handle(run: Run) -> bytes:
            client.task_ids[run.token] = run.task_id
            return await asyncio.to_thread(survey, Path(run.payload.decode()))

        async with client:
            worker = Worker(client, QUEUE, handle, concurrency=4)
            for number in (signal.SIGTERM, signal.SIGINT):
                asyncio.get_running_loop().add_signal_handler(number, worker.stop)
            await worker.run()


if __name__ == "__main__":
    logging.basicConfig(level=logging.ERROR)  # Warnings about killed nodes are expected.
    asyncio.run(main(sys.argv[1], sys.argv[2]))
