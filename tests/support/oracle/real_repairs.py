"""Operators retry and repair dead payrolls on a real deployment while it is disrupted."""

import os
import traceback
from collections import Counter
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from unittest import mock

from tests.support.oracle.deployment import Deployment
from tests.support.oracle.interpreter import Violation
from tests.support.oracle.payroll_app import Bank, app, pay_everyone
from tests.support.oracle.payrolls import undoing
from tests.support.real_nodes.nodes import wait_until

import raftq

_IN_FLIGHT_MAX = 12
_CALM_SECONDS = 2
"""The least time between two faults, in which the workers get busy again."""
_TASK_SECONDS_MAX = 240
_ACTIONS_MAX = 50


def run(payrolls, directory, seed):
    """Return how often each outcome of `_Operator.run` and each fault has occurred."""
    with (
        Deployment(directory, seed, app=f"{pay_everyone.__module__}:app") as deployment,
        mock.patch.dict(os.environ, RAFTQ_ADDRESSES=deployment.cluster.addresses),
        app,
        raftq.Client(timeout="60s") as client,
        ThreadPoolExecutor(_IN_FLIGHT_MAX) as operators,
    ):
        futures = [
            operators.submit(_Operator(payroll, directory, client).run) for payroll in payrolls
        ]
        for fault in deployment.faults():
            # The faults must not starve a check, which waits for seconds for a missing call.
            wait([future for future in futures if not future.done()], None, FIRST_COMPLETED)
            if not wait(futures, _CALM_SECONDS).not_done:
                break
            deployment.disrupt(fault)
        return Counter(future.result() for future in futures), dict(deployment.events)


class _Operator:
    def __init__(self, payroll, directory, client):
        self._payroll, self._client = payroll, client
        self._path = directory / f"payroll-{payroll.seed}"
        self._bank = Bank(self._path)

    def run(self):
        """Return "retried", "repaired", "rejected" or "failed"."""
        self._job = pay_everyone.enqueue(str(self._path), self._payroll)
        try:
            outcome = self._follow_the_advice()
            _check(self._bank.entries())
        except Violation as violation:
            violation.add_note(f"{self._payroll!r} is the task {self._job.id}")
            traceback.print_exc(limit=0)
            return "failed"
        return outcome

    def _follow_the_advice(self):
        status, outcome = self._ending(), "retried"
        self._bank.recover()
        for _ in range(_ACTIONS_MAX):
            if status.state == "done":
                self._payroll.check_is_complete([x.name for x in self._bank.entries()], self._job)
                return outcome
            if "cannot be repaired" in status.errors[-1]:
                return "rejected"
            try:
                plan = self._client.plan_repair(self._job.id)
            except raftq.Conflict:
                status = self._retry()  # That is the error's advice.
                continue
            since = status.token
            self._client.repair(plan)
            status = self._ending()
            if status.state == "done" or "was not repaired" not in status.errors[-1]:
                outcome = "repaired"
            elif effects := [x for x in self._own_effects() if x.token > since]:
                raise Violation("rejected repair had an effect", effects)
            elif "raftq task retry" in status.errors[-1]:
                status = self._retry()
            elif self._payroll.is_repairable:
                raise Violation("task not repaired", status.errors[-1])
            else:
                return "rejected"
        raise Violation("task is stuck", status)

    def _own_effects(self):
        has_children = self._payroll.handler == "spawned refund"
        entries = self._bank.entries()
        return [x for x in entries if x.key and not (has_children and "refund" in x.name)]

    def _retry(self):
        self._client.retry(self._job.id)
        return self._ending()

    def _ending(self):
        def has_ended():
            return self._client.task(self._job.id).state in ("done", "dead")

        wait_until(has_ended, f"{self._payroll!r} to end", _TASK_SECONDS_MAX, 0.1)
        return self._client.task(self._job.id)


def _check(entries):
    """A stopped worker writes late, so the fencing tokens give the order, as in a fenced store."""
    keys, settled = {}, set()
    for _, name, key in sorted(entries, key=lambda entry: entry.token):
        if not key:
            settled.add(name)
        elif name in settled:
            raise Violation("settled step ran again", name)
        elif keys.setdefault(name, key) != key:
            raise Violation("effect not deduplicated", name)
        elif name == "rates" or undoing(name) & keys.keys():
            raise Violation("handled failure withdrawn", name)
