"""Runs a program in testing mode, with faults around its effects and its requests."""

from functools import cache
from typing import NamedTuple

import msgspec
from tests.support.oracle import programs as p
from tests.support.oracle.checks import Ending, check, check_warnings
from tests.support.oracle.execution import Execution
from tests.support.oracle.faults import Fault, ManyFaults, NoFaults, OneFault, Point
from tests.support.oracle.faulty_worker import FaultyWorker, new_codecs
from tests.support.oracle.history import CancelSent, History
from tests.support.oracle.interpreter import Violation
from tests.support.oracle.tasks import Signals, Tasks, retry_by_hand

import raftq

_RUNS_MAX = 1_000


class Counts(NamedTuple):
    runs: int
    """How often the program ran from start to end with at least one fault."""
    faults: int


def run(program, plan):
    """Run a program under a plan of faults, and return its history or raise Violation."""
    return _checked_trial(program, plan).history


def run_at_every_point(program):
    """Run a program without faults, once for each fault at each point, and with faults at all."""
    run(program, healthy := NoFaults())
    plans = [OneFault(x, index) for index, point in enumerate(healthy.points) for x in point.faults]
    return _run_all(program, [*plans, ManyFaults(program.seed)])


def run_at_some_points(program):
    """Run a program without faults, and with faults at a third of its points."""
    return _run_all(program, [NoFaults(), ManyFaults(program.seed, spacing=3)])


def _run_all(program, plans):
    faults = [len(_checked_trial(program, plan).faults) for plan in plans]
    return Counts(sum(map(bool, faults)), sum(faults))


def _checked_trial(program, plan):
    trial = _Trial(program, plan)
    try:
        ending = trial.run()
        check(program, trial.history, ending, len(trial.faults))
        check_warnings(program, trial.history, trial.warnings)
    except Violation as violation:
        violation.add_note(f"{plan!r} injected {trial.faults}")
        raise
    return trial


@cache
def _app(has_codecs):
    app = raftq.App(codecs=new_codecs()) if has_codecs else raftq.App()
    tasks = Tasks(app, lambda _: _Trial.current.start_run(), lambda _: _Trial.current.history)
    return app, tasks


def _reveals_plaintext(call):
    """Look for the message of a step's exception, and for the start of an item's value."""
    entries = [item.entries for item in call.items] if type(call).__name__ == "Emit" else []
    values = [entry[1] for packed in entries for entry in msgspec.msgpack.decode(packed)]
    return "service rejected" in repr(call) or any(x.startswith(b"\x94") for x in values)


class _Trial(FaultyWorker):
    """One task from its enqueue to its end. It is also the host of the task's executions."""

    current = None
    has_threads = False

    def __init__(self, program, plan):
        app, self._tasks = _app(program.has_codecs)
        super().__init__(app, program, plan, History())
        _Trial.current = self
        self._occasions = 0
        self._plaintexts = []

    async def _run_to_the_end(self):
        if "is_key_taken" in repr(self._program):
            self._tasks.take_unique_key()
        job = self._job = self._tasks.enqueue(self._program, "")
        signals = Signals(self._program, job)
        signals.send(self.history)
        for _ in range(_RUNS_MAX):
            record = await self._run_one()
            if record is None:
                if not signals.send(self.history):
                    self._count_towards_cancellation()
                    self._testing.advance(0.25)
            elif record and record.id == job.id and self._has_finished(job, record):
                if self._plaintexts:
                    raise Violation("plaintext sent", self._plaintexts[0])
                return Ending.of(job, self._program)
        raise Violation("task is stuck", f"{self._program!r}\n{job.status()}\n{self.history}")

    def _has_finished(self, job, record):
        state = record.state or job.status().state
        return state in ("done", "dead", "cancelled") and not retry_by_hand(job, self.history)

    def _count_towards_cancellation(self):
        if self._occasions == self._program.cancel_at:
            self._send_now(self._client.cancel(self._job.id, grace="30d"))
            self.history.add(CancelSent(self.history.newest_run))
        self._occasions += 1

    async def _request(self, transport, call, timeout):
        if self._program.has_codecs and _reveals_plaintext(call):
            self._plaintexts.append(call)
        return await super()._request(transport, call, timeout)

    # ------------------------------------------------------------ the host

    def start_run(self):
        self._begin_run()
        return Execution(self._program, self)

    def log(self, event):
        if self._fault is not Fault.CRASH:
            self._last_label = getattr(event, "label", self._last_label)
            self.history.add(event)

    def effect(self, event):
        self._reach(Point("before", "effect", event.label))
        self.log(event)
        self._count_towards_cancellation()
        self._reach(Point("after", "effect", event.label))

    def block(self, _name):
        """Take no time, because nothing else runs during a blocking call."""

    def unordered(self, items):
        return sorted(items, key=lambda item: p.mix(p.mix(item, self._context.token)))

    def child(self, options, *arguments):
        return self._tasks.child(self._program, options, "", *arguments)
