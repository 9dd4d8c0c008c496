"""An App whose hook opens a model in each process, or fails on request."""

import os
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

from raftq.worker import App, Hook

opened: list[str] = []


class Model(Hook):
    """Opens a model, and records in `HOOK_MARK` when it is closed."""

    @contextmanager
    def working(self, place: str) -> Generator[None]:
        if "HOOK_BREAKS" in os.environ:
            raise OSError("no such model")
        opened.append(place)
        yield
        Path(os.environ["HOOK_MARK"]).write_text("closed")


class Pool(Hook):
    """Needs a loop."""

    @asynccontextmanager
    async def working(self, place: str) -> AsyncGenerator[None]:
        opened.append(f"pool in {place}")
        yield


app = App(hooks=[Model(), Pool()])


@app.task(execution="process")
def what_is_open() -> list[str]:
    """Return what hooks have opened here."""
    return opened
