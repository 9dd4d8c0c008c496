"""Runs that wait for other tasks lend their slots: else a worker could be full of them, and the
tasks that they wait for would never run."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Final
from uuid import UUID

from raftq.worker.loop.held_leases import HeldLeases
from raftq.worker.loop.slots import Slots
from raftq.worker.runs.run import Run

_log = logging.getLogger(__name__)

LENT_MAX: Final = 1_000
"""Slots that are lent at a time: each run that waits holds a thread, or its memory."""
_TELL_SECONDS: Final = 5.0
"""How long a run waits before the log says so."""
_TELL_AGAIN_SECONDS: Final = 60.0


class WaitingRuns:
    """The runs of a worker that wait for other tasks.

    Args:
        slots: Of the worker.
        holding: Its leases.
        on_lent: Called when a slot has become free.
    """

    def __init__(self, slots: Slots, holding: HeldLeases, on_lent: Callable[[], None]) -> None:
        self._slots = slots
        self._holding = holding
        self._on_lent = on_lent
        self._waiting: dict[int, tuple[Run, Sequence[UUID]]] = {}
        """By token; the one that has waited longest is the first."""
        self._lent: set[int] = set()
        self._timer: asyncio.TimerHandle | None = None

    @property
    def lent(self) -> int:
        """How many runs wait that do not count."""
        return len(self._lent)

    def change(self, token: int, ids: Sequence[UUID]) -> None:
        """Take note that the run of a lease waits for tasks; for none if it goes on."""
        if not ids and token in self._waiting:
            run, _ = self._waiting.pop(token)
            self._end(run)
        elif ids and (held := self._holding.get(token)) is not None:
            self._begin(held.run, ids)

    def _begin(self, run: Run, ids: Sequence[UUID]) -> None:
        self._waiting[run.token] = run, ids
        if self._timer is None:
            self._tell_later(_TELL_SECONDS)
        if len(self._lent) < LENT_MAX:
            self._lent.add(run.token)
            self._slots.lend(run.queue)
            self._on_lent()

    def _end(self, run: Run) -> None:
        if run.token in self._lent:
            self._lent.remove(run.token)
            self._slots.take_back(run.queue)
        if not self._waiting and self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _tell_later(self, seconds: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(seconds, self._tell)

    def _tell(self) -> None:
        (run, ids), *others = self._waiting.values()
        facts = {
            **run.facts,
            "waits_for": [str(each) for each in ids],
            "waiting_runs": 1 + len(others),
            "advice": "let the cluster wait, not a task: with app.chain, a group's join or "
            "depends_on; a task that waits keeps its thread and its memory",
        }
        _log.warning("task_waits_for_task", extra=facts)
        self._tell_later(_TELL_AGAIN_SECONDS)
