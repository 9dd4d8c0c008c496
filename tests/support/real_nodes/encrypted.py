"""Runs the tasks of an App with codecs on real nodes."""

import sys

from tests.support.apps import encrypted_tasks
from tests.support.documentation.manual import ROOT
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until

from raftq import App

WORD = encrypted_tasks.WORD
REASON = "encrypted; only an App with its codecs can read it"


def run_encrypted_tasks(client, patch, **variables):
    """Leave the tasks `private-done` and `private-dead`. `variables` locate the cluster."""
    for name, value in variables.items():
        patch.setenv(name, value)
    with App(codecs=encrypted_tasks.CODECS) as app:
        private = app.durable(queue="shop.private", name="private")(
            encrypted_tasks.private.function
        )
        private.options(id="private-done").enqueue(WORD, False)
        private.options(id="private-dead").draft(WORD, True).signal("unread", WORD)
    command = [sys.executable, "-m", "raftq", "worker", f"{encrypted_tasks.__name__}:app"]
    with Program(command, cwd=ROOT, env=ENVIRONMENT | variables) as worker:
        try:
            for id in ("private-done", "private-dead"):
                client.result(id, wait=60)
                wait_until(lambda id=id: any(each.log for each in client.record(id).attempts), 60)
        finally:
            worker.terminate()
