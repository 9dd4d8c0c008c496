"""Checks an App before a worker leases its first task."""

import logging

from raftq.app.application.app import App
from raftq.app.application.loading import load_app
from raftq.client.green_threads import green_threads_problem, is_patched_by_gevent
from raftq.protocol.errors import InvalidRequest
from raftq.worker.loop.settings import QueuePlan, WorkerSettings, plan_queues
from raftq.worker.supervision.registration import limits_of

_log = logging.getLogger("raftq.worker.supervision.process")  # Log configurations may name it.


def load_and_validate(settings: WorkerSettings) -> tuple[App, QueuePlan]:
    app = load_app(settings.target)
    return app, validate(app, settings)


def validate(app: App, settings: WorkerSettings) -> QueuePlan:
    """Return the queues to serve, or raise a `RequestError` if the App cannot work."""
    plan = plan_queues(app, settings)
    for task in app.tasks.values():
        task._validate()
    limits_of(app, served=())  # This raises if two tasks declare conflicting limits.
    return plan


def check_threads(app: App, plan: QueuePlan) -> None:
    """Reject monkey-patching that breaks threads, or warn if the user may be unable to avoid it."""
    kinds = {task.execution for task in app.tasks.values() if task.queue in plan.queues}
    # Green threads are harmless if all tasks run in child processes.
    if kinds != {"process"} and (problem := green_threads_problem()):
        raise InvalidRequest(problem)
    if is_patched_by_gevent("queue") and not is_patched_by_gevent("threading"):
        advice = "gevent's queues make thread pools hang: pass queue=False to patch_all"
        # grequests patches `queue` but not `select`, and its users cannot pass that option.
        if is_patched_by_gevent("select"):
            raise InvalidRequest(advice)
        _log.warning("queue_module_patched", extra={"advice": advice})
