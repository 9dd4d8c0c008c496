"""Tasks of each kind with a secret argument. The user's name selects the outcome."""

import os
import time

from raftq import App, Secret
from raftq.worker import current

app = App()


@app.task(max_attempts=1)
def log_in(user: str, password: Secret[str]) -> int:
    if user == "fails":
        raise ValueError(password)
    if user == "hangs":
        current().progress("started")
        while True:
            time.sleep(0.05)
    return len(password)


@app.task(execution="process")
def in_child(user: str, password: Secret[str]) -> None:
    if user == "crashes":
        os._exit(1)


@app.task(on="logins")
async def listener(user: str, password: Secret[str]) -> None: ...


@app.durable
def in_rounds(user: str, password: Secret[str]) -> object:
    current().sleep("nap", 0.01)
    return None if user == "again" else current().again("again", password)


@app.batch(size=10, wait=0)
def in_batch(passwords: list[Secret[str]]) -> None: ...
