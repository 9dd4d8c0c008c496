"""An App whose task holds the GIL, as a broken extension does."""

import ctypes
from pathlib import Path

from raftq.worker import App

app = App()


@app.task
def hold_the_lock(mark: str) -> None:
    """Sleep once in C without releasing the GIL."""
    path = Path(mark)
    if not path.exists():
        path.touch()
        ctypes.PyDLL(None).sleep(600)
