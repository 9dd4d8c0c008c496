"""The history finds Celery's and Dramatiq's tasks by their own ids, and shows their outcomes."""

import pytest
from tests.support.real_nodes.history import found
from tests.support.real_nodes.nodes import wait_until

CELERY_TASKS = """
import os, time
from celery.exceptions import Ignore, Reject
app.conf.task_acks_late = {is_late}

@app.task(bind=True, max_retries=1)
def act(self, how, **options):
    if how == "raise":
        raise KeyError("no such order")
    if how == "retry" and not self.request.retries:
        try:
            int("x")
        except ValueError as error:
            raise self.retry(exc=error, countdown=0)
    if how == "ignore":
        raise Ignore
    if how == "reject":
        raise Reject("not mine")
    if how == "exit":
        os._exit(1)
    time.sleep(600 if how == "hang" else 0.05)
"""
DRAMATIQ_ACTOR = """
@dramatiq.actor(max_retries=1, min_backoff=1, max_backoff=1)
def act(how, **options):
    if how == "raise":
        raise KeyError("no such order")
"""


def states(client, own_id):
    return [each.state.value for each in reversed(found(client, own_id))]


def wait_for_states(client, expected):
    def have_states():
        return all(states(client, f"id-{how}") == wanted for how, wanted in expected.items())

    wait_until(have_states, f"the states {expected}", 60, 0.2)


def wait_for_listing(client, app, queue):
    def listed():
        return [(x.about.app, x.about.queues) for x in client.workers() if x.about]

    wait_until(lambda: (app, [queue]) in listed(), "the worker", 60, 0.1)


@pytest.mark.parametrize(
    ("pool", "is_late"), [("prefork", False), ("threads", True), ("solo", False), ("gevent", True)]
)
def test_celery_tasks_show_their_arguments_and_outcomes(project, pool, is_late):
    client = project.client
    project.save_page("celery")
    project.save("shop.py", CELERY_TASKS.format(is_late=is_late))
    worker = project.start(f"celery -A shop worker -P {pool} -c 2 --without-mingle")
    expected = {"raise": ["failed"], "retry": ["failed", "done"], "ignore": ["done"]}
    expected["reject"] = ["dead" if is_late else "failed"]
    if pool == "prefork":
        expected |= {"exit": ["failed"], "hang": ["failed"]}
    project.run(f"""
from shop import act
act.apply_async(["return"], {{"key": "hunter2"}}, task_id="id-hidden", kwargsrepr="<hidden>")
act.apply_async(["return"], {{"to": "ada"}}, task_id="id-plain")
for how in {list(expected)}:
    act.apply_async([how], task_id=f"id-{{how}}", time_limit=1 if how == "hang" else None)
""")
    expected |= {"hidden": ["done"], "plain": ["done"]}
    wait_for_states(client, expected)
    if pool == "prefork":
        wait_for_listing(client, "celery", "celery")
    worker.terminate()
    worker.wait(60)

    assert found(client, "id-hidden")[0].call == "shop.act('return', <hidden>)"
    assert found(client, "id-plain")[0].call == "shop.act('return', to='ada')"
    groups = client.errors(name="shop.act").groups
    failures = sum(each[0] != "done" for each in expected.values())
    assert [each.count for each in groups] == [1] * failures
    places = {each.group.partition(":")[0] for each in groups}
    assert {"KeyError at shop.py", "ValueError at shop.py"} <= places
    (counted,) = client.statistics(name="shop.act").names
    assert (counted.runs, counted.failures) == (len(expected) + 1, failures)
    assert counted.run.p99 >= 45


def test_dramatiq_messages_show_their_arguments_and_outcomes(project):
    client = project.client
    project.save_page("dramatiq")
    project.save("shop.py", DRAMATIQ_ACTOR)
    worker = project.start("dramatiq shop -p 1 -t 2")
    project.run("""
from shop import *
for how in ("return", "raise"):
    broker.enqueue(act.message(how, to="ada").copy(message_id=f"id-{how}"))
""")
    expected = {"return": ["done"], "raise": ["failed", "dead"]}
    wait_for_states(client, expected)
    wait_for_listing(client, "dramatiq", "default")
    worker.terminate()
    worker.wait(60)

    assert found(client, "id-return")[0].call == "act('return', to='ada')"
    (group,) = client.errors(name="act").groups
    assert (group.group.partition(":")[0], group.count) == ("KeyError at shop.py", 2)
    (counted,) = client.statistics(name="act").names
    assert (counted.runs, counted.failures) == (3, 2)
