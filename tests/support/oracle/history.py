"""What the runs of one task did and saw, and the state of the services that its steps call.

A *run* is one call of the task's function, and is identified by its fencing token. A *label*
identifies one operation of the program.
"""

import os
import threading

import msgspec
from msgspec import Struct


class Event(Struct, frozen=True, tag=True, array_like=True):
    run: int


class Started(Event):
    round: int = 0
    state: int = 0


class Called(Event):
    """A step's function has had its effect, after the task saw the failures in `acts_on`."""

    label: str
    argument: int
    key: str
    acts_on: tuple[str, ...]


class Saw(Event):
    """An operation has ended. `kind` is "value", "error" or "cancelled"."""

    label: str
    kind: str
    value: int | str = 0
    acts_on: tuple[str, ...] = ()


class Joined(Event):
    """Concurrent branches have ended in this order. The others are still running."""

    label: str
    order: tuple[int, ...]
    is_cancelled: bool


class WantsSignal(Event):
    label: str


class CancelSent(Event):
    """The cluster has accepted a request to cancel the task gracefully."""


class CancelReceived(Event):
    """The wait `label` has received the request while a signal wait was open."""

    label: str
    open_waits: tuple[str, ...]
    """In the order of their calls."""
    awaited: tuple[str, ...]
    """Those that are not in the background."""


class Continued(Event):
    """A strict task has called an operation after an `InvalidStep`, and has got an outcome."""

    label: str


class RetriedByHand(Event):
    """The dead task is retried, with a correct signal for the wait `label`."""

    label: str


class Finished(Event):
    """The function has returned or raised on its own. `kind` is "value" or "error"."""

    kind: str
    value: int | str


class ChildRan(Event):
    label: str
    argument: int
    task_id: str
    round: int = 0


_decoder = msgspec.json.Decoder(
    Started
    | Called
    | Saw
    | Joined
    | WantsSignal
    | CancelSent
    | CancelReceived
    | Continued
    | RetriedByHand
    | Finished
    | ChildRan
)


class History:
    """The events of one task. Like a fenced store, it ignores a run once a newer one has begun."""

    def __init__(self):
        self.events = []
        self.newest_run = 0
        self.signal_waits = set()
        """The round and the label of each wait that needs a signal."""
        self._start_round(0)

    def _start_round(self, number):
        """The services fail in the same way in every round."""
        self.round = number
        self.task_failures = 0
        self.calls = {}
        self.returned = set()
        self.acted_on = set()

    def add(self, event):
        if not isinstance(event, ChildRan):
            if event.run < self.newest_run:
                return
            self.newest_run = event.run
        self.events.append(event)
        match event:
            case Started() if event.round != self.round:
                self._start_round(event.round)
            case Called(label=label):
                self.calls[label] = self.calls.get(label, 0) + 1
                self.acted_on.update(event.acts_on)
            case Saw(label=label) if event.acts_on and label not in self.returned:
                self.acted_on.update(event.acts_on)
                self.returned.add(label)
            case Saw(label=label, kind="value"):
                self.returned.add(label)
            case WantsSignal(label=label):
                self.signal_waits.add((self.round, label))
            case Finished(kind="error"):
                self.task_failures += 1

    def is_broken(self, label, outage):
        """Return whether a step fails now.

        It recovers once the task has acted on its failure. A step that always failed would take a
        replay that wrongly calls it along the right path.
        """
        return self.task_failures < outage and label not in self.acted_on

    def effects(self):
        """Return the deduplicated effects with their arguments."""
        calls = [event for event in self.events if isinstance(event, Called | ChildRan)]
        return sorted({(call.label, call.argument) for call in calls})

    def __str__(self):
        return "\n".join(
            f"  run {event.run} {type(event).__name__} {' '.join(map(str, _details(event)))}"
            for event in self.events
        )


def _details(event):
    names = [name for name in event.__struct_fields__ if name not in ("run", "key", "acts_on")]
    return [getattr(event, name) for name in names]


class FileHistory(History):
    """A history that processes share. It takes no file lock, which a stopped worker would keep."""

    def __init__(self, path):
        super().__init__()
        self._path = path
        self._offset = 0
        self._lock = threading.Lock()

    def add(self, event):
        descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND)
        try:
            os.write(descriptor, msgspec.json.encode(event) + b"\n")
        finally:
            os.close(descriptor)
        self.refresh()

    def refresh(self):
        with self._lock, open(self._path, "rb") as file:
            file.seek(self._offset)
            for line in file:
                if line.endswith(b"\n"):
                    self._offset += len(line)
                    super().add(_decoder.decode(line))
