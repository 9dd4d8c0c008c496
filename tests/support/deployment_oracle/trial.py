"""Carries out a deployment in testing mode, and collects its history."""

import asyncio
from time import monotonic
from unittest.mock import patch

from tests.support.deployment_oracle import programs as p
from tests.support.deployment_oracle.history import Effect, History, Run, Sent
from tests.support.deployment_oracle.rules import check
from tests.support.deployment_oracle.services import Declined, Down, shop_for
from tests.support.deployment_oracle.source import source_of
from tests.support.feed_items import kept
from tests.support.oracle.faults import Fault, ManyFaults, NoFaults, Point
from tests.support.oracle.faulty_worker import FaultyWorker
from tests.support.oracle.interpreter import Violation
from tests.support.oracle.programs import mix
from tests.support.oracle.virtual_loop import VirtualLoop

import raftq
from raftq.protocol.steps import NEEDS_PREFIX, RELEASE_SIGNAL

_RUNS_MAX = 200
_BACKOFF_SECONDS_MAX = 60


def run(deployment):
    """Return what became of the task, or raise Violation."""
    trial = _Trial(deployment)
    try:
        trial.run()
        return check(deployment, trial.history)
    except Violation as violation:
        violation.add_note(f"{deployment!r}\n{source_of(deployment.program, p.NEW)}")
        violation.add_note(f"{trial.history}\nfaults: {trial.faults}")
        raise


def _loop_time():
    loop = asyncio._get_running_loop()
    return loop.time() if isinstance(loop, VirtualLoop) else monotonic()


class _Trial(FaultyWorker):
    def __init__(self, deployment):
        program, spacing = deployment.program, deployment.fault_spacing
        self._deployment = deployment
        self._shop = shop_for(program.is_async, program.has_codecs)
        self._shop.trial = self
        plan = ManyFaults(program.seed, spacing) if spacing else NoFaults()
        super().__init__(self._shop.app, program, plan, History())
        self._round = 0
        self._wait = None
        self._is_checking = False

    async def _run_to_the_end(self):
        releases, runs = self._deployment.releases, self.history.runs
        self._shop.deploy(self._program, releases[0])
        self._job = self._app.tasks["parent"].enqueue(0, 0)
        self._status = self._job.status()
        for _ in range(2 * self._program.has_early_signals):
            self._signal(p.SHARED)
        for number in range(_RUNS_MAX):
            run = Run(releases[min(number, len(releases) - 1)])
            if runs:
                run.round, run.state = runs[-1].round, runs[-1].state  # Unless the function begins.
                await self._prepare(run)
            runs.append(run)
            await self._run_parent(run)
            if run.ending == "needs code" and number >= len(releases) - 1:
                if run.release != p.OLD or any(x.is_released for x in runs):
                    break
                self._job.signal(RELEASE_SIGNAL)
                run.is_released = True
            if self._status.state in ("done", "dead"):
                break
        else:
            raise Violation("task never finishes", self._status)
        await self._run_children()
        if self._program.emits and self._status.state == "done":
            for item in kept(list(self._job.feed())):
                items = self.history.quotes if item.name == "quote" else self.history.feed
                items.append(tuple(item.value))

    # ------------------------------------------------------------ between two runs

    async def _prepare(self, run):
        if self._deployment.wakes_first:
            await self._wake()
        if run.release != self.history.runs[-1].release:
            self._shop.deploy(self._program, run.release)
            self._send_added_signals(run.release)
            self._replay(run)
        if not self._deployment.wakes_first:
            await self._wake()

    def _replay(self, run):
        self._is_checking, before = True, self._job.steps()
        # An async replay that diverges first waits five seconds for timers outside of steps.
        with patch("asyncio.new_event_loop", VirtualLoop), patch("time.monotonic", _loop_time):
            findings = self._app.replay(self._job)
        self._is_checking = False
        if self._job.steps() != before:
            raise Violation("the check changed the task", before)
        run.findings = {finding.kind: finding.text.partition(". ")[0] for finding in findings}
        run.was_undecided = sum(len(wait.signals) or 1 for wait in before.open_waits) > 1

    def _block_on(self, call):
        """Bypass the shortcut while the check diverts the App's requests."""
        access = self._app._access
        return type(access).run(access, call) if access.diversion else super()._block_on(call)

    def _send_added_signals(self, release):
        sent = {signal.outcome[0] for signal in self.history.signals}
        for edit in p.edits_in(self._program, release):
            if edit.kind == "add a signal" and (name := edit.new[0].signals[1]) not in sent:
                self._signal(name)

    async def _wake(self):
        await self._run_children()
        if not self._is_ready("default"):
            names = [x for x in self._open_signals() if not x.startswith((p.NEVER, p.ADDED))]
            if not names or self._wait.has_timeout:
                names.append(None)
            if name := names[mix(self._program.seed, len(self.history.runs)) % len(names)]:
                self._signal(name)
            else:
                self._testing.advance(_BACKOFF_SECONDS_MAX)

    def _is_ready(self, queue):
        return queue in self._testing._cluster.ready_queues()

    def _open_signals(self):
        if self._wait is None or self._wait.is_backoff or self._is_ready("default"):
            return []
        return [name.partition(".")[0] for name in self._wait.signals]

    def _signal(self, name):
        sent = self.history.signals
        value = sum((x.round, x.outcome[0]) == (self._round, name) for x in sent)
        sent.append(Sent(self._round, len(self.history.runs), (name, value), self._open_signals()))
        self._job.signal(f"{name}.{self._round}", value)

    async def _run_children(self):
        for queue in ("children", "other"):
            while self._is_ready(queue):
                await self._run_one(queue)

    # ------------------------------------------------------------ one run

    async def _run_parent(self, run):
        known_faults, before = len(self.faults), self._status
        self.warnings.clear()
        if (record := await self._run_one("default")) is None:
            raise Violation("task is stuck", self._job.steps())
        run.warnings = set(self.warnings)
        run.fault = "".join(x[0] for x in self.faults[known_faults:] if x[0] != Fault.LOST_REPLY)
        self._status = status = self._job.status()
        if status.state == "done":
            run.ending, run.result = "done", self._job.result()
            return
        steps = self._job.steps()
        self._round, self._wait = steps.rounds, steps.wait
        run.records = [x.name for x in steps.steps + steps.failures if NEEDS_PREFIX not in x.name]
        if steps.rounds > run.round:
            run.ending = "done"
        elif status.state == "dead":
            run.ending, run.detail = "dead", status.errors[-1].splitlines()[0].partition(". ")[0]
        elif steps.wait and steps.wait.name.startswith(NEEDS_PREFIX):
            run.ending, run.detail = "needs code", f"{steps.wait.name}: {steps.divergence}"
            self._check_leaving(before, steps)
        elif record and record.state and record.suspended_at:
            run.ending, run.detail = "waits", record.suspended_at
        elif status.state == "scheduled" and not steps.wait:
            run.ending, run.detail = "failed", status.errors[-1].splitlines()[0].partition(". ")[0]
        else:
            run.ending = "requeued"
        self._mark_recorded(run, steps)

    def _check_leaving(self, before, steps):
        if self._status.failures > before.failures or self._status.crashes > before.crashes:
            raise Violation("waiting for code spent an attempt", self._status)
        if steps.wait_until_ms / 1_000 - self._testing.clock.now.timestamp() < 0.5:
            raise Violation("busy loop", steps)

    def _mark_recorded(self, run, steps):
        failures = [x for x in steps.failures if x.is_replayed and "Declined" in x.error]
        names = {record.name for record in steps.steps + failures}
        for effect in run.effects:
            has_record = not names.isdisjoint([effect.label, p.renamed(effect.label)])
            effect.is_recorded = has_record and not effect.is_transient_failure

    # ------------------------------------------------------------ what the task calls

    def start_run(self, round_, state):
        if self._is_checking:
            return Run(p.NEW)
        self._begin_run()
        self._context._journal.attempt.class_wait_seconds_max = (
            86_400  # Testing mode would not wait.
        )
        *earlier, run = self.history.runs
        run.round, run.state = round_, state
        if earlier and earlier[-1].ending == "done":
            earlier[-1].result = state
        return run

    def step_effect(self, label, argument, step, failure, fee):
        if self._is_checking:
            raise Violation("the check ran a step", step)
        self._last_label = label
        self._reach(Point("before", "effect", label))
        runs = [run for run in self.history.runs if run.round == self._round]
        is_first = not any(effect.label == label for run in runs for effect in run.effects)
        is_down = is_first and failure in ("escapes", "retried")
        if self._fault is not Fault.CRASH:
            key = raftq.current().idempotency_key
            runs[-1].effects.append(Effect(label, argument, step, key, is_down, fee=fee))
        self._reach(Point("after", "effect", label))
        if is_down or failure == "caught":
            raise Down if is_down else Declined
        return mix(label, argument)

    def child_effect(self, label, argument):
        """Children run before their parent's next run, so the latest run has spawned them."""
        effect = Effect(label, argument, label.partition(":")[0], is_recorded=True)
        self.history.runs[-1].effects.append(effect)
        return mix(label, argument)
