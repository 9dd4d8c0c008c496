"""An export service with limits for all tenants together and for each one.

Every attempt appends a line to the file in EXPORT_LEDGER, which `export_ledger.py` checks.
"""

import asyncio
import os
import time
from pathlib import Path

from export_ledger import Entry, append

from raftq import App, current

app = App()


@app.task(
    queue="exports",
    fair_key="{tenant}",
    concurrency=20,
    rate="200/s burst 10",
    concurrency_per_key=2,
    rate_per_key="10/s",
)
async def export(tenant: str, seconds: float) -> None:
    run, started_at = current(), time.monotonic()
    status = await app.job(run.task_id).astatus()
    await asyncio.sleep(seconds)  # This stands for the real work.
    assert status.leased_at_ms is not None
    entry = Entry(tenant, run.attempt, run.token, status.leased_at_ms, started_at, time.monotonic())
    append(Path(os.environ["EXPORT_LEDGER"]), entry)
