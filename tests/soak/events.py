"""Copies every event of the installation into the ledger, over one subscription."""

import threading
from collections import Counter

from tests.soak import ledger
from tests.soak.installation import wait_until
from tests.soak.promises import FINAL_STATES

from raftq import RaftqError, UnavailableError
from raftq.protocol.placement import spread_group

UNWATCHED_QUEUE = "archive"
"""Its tasks stay unfinished on purpose."""
_PROGRESS_TASKS = 30


class EventRecorder:
    """Knows which tasks are unfinished, and how many each group has done."""

    def __init__(self, client):
        self.unfinished = set()
        self._done = Counter()
        self._client = client
        self._events = client.events().__enter__()
        self._is_stopping = False
        self._thread = threading.Thread(target=self._record, daemon=True)
        self._thread.start()

    def _record(self):
        while not self._is_stopping:
            try:
                for event in self._events:
                    self._note(event)
            except UnavailableError:
                continue  # The subscription resumes when the group is back.
            except RaftqError as error:
                if not self._is_stopping:
                    ledger.violated("events-have-no-gaps", str(error))
            return

    def _note(self, event):
        if event.queue == UNWATCHED_QUEUE:
            return
        details = {"name": event.name, "state": event.state, "wall": event.at_ms / 1000}
        ledger.note("event", task=event.uuid, **details)
        if event.state in FINAL_STATES:
            self.unfinished.discard(event.uuid)
        else:
            self.unfinished.add(event.uuid)
        if event.state == "done":
            self._done[spread_group(event.task_id) or 0] += 1

    def wait_for_progress(self, number):
        wanted = self._done[number] + _PROGRESS_TASKS
        wait_until(lambda: self._done[number] >= wanted, f"group {number} finishes further tasks")

    def stop(self):
        self._is_stopping = True
        self._client.close()
        self._thread.join(10)
