"""A deployment that adds a spread queue loses no follow-up, even while the home group is down."""

import json
import signal
import sys
from contextlib import contextmanager

import pytest
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until
from tests.support.real_nodes.installations import installation
from tests.support.real_nodes.shells import Shell

from raftq import App, Client
from raftq.app.tasks.placement import placed

SHOP = """
from raftq import App, current

IS_NEW = {is_new}
app = App(spread=["orders", "receipts"] if IS_NEW else ["orders"])

@app.task(queue="receipts" if IS_NEW else "orders")
def receipt() -> None: ...

@app.task(queue="orders", name="charge", max_attempts=1)
def charge() -> bool:
    if IS_NEW:
        current().follow_up(receipt.s())
        current().spawn("copy", receipt.s())
    return IS_NEW
"""


@contextmanager
def shop(directory, home):
    """Run the old code, and yield functions that reload the new one and charge in group 1."""
    module = directory / "shop.py"
    module.write_text(SHOP.format(is_new=False))
    command = [sys.executable, "-B", "-m", "raftq", "worker", "shop:app", "--drain", "1s"]
    environment = ENVIRONMENT | {"RAFTQ_ADDRESSES": home.addresses}
    with (
        App(home.addresses, spread=["orders"], timeout=60) as app,
        Program(command, cwd=directory, env=environment) as worker,
    ):

        @app.task(queue="orders", name="charge", max_attempts=1)
        def task() -> bool: ...

        def charge():
            with placed(1):
                draft = task.draft()
            assert draft.id
            return draft.enqueue().result(60)

        def reload():
            module.write_text(SHOP.format(is_new=True))
            worker.send_signal(signal.SIGHUP)

        try:
            assert charge() is False
            yield reload, charge
        finally:
            worker.terminate()


@pytest.mark.parametrize("is_home_down", [False, True])
def test_follow_ups_and_children_wait_for_the_settings_of_a_new_queue(tmp_path, is_home_down):
    with (
        installation(tmp_path, 2, "orders") as (home, extra),
        Client(home.addresses, timeout=60) as client,
        Client(extra.addresses, timeout=60) as group,
        shop(tmp_path, home) as (reload, charge),
    ):
        client.set_queue("receipts", paused=True, max_attempts=9)
        if is_home_down:
            home.kill_all()
        reload()
        wait_until(charge, 60)
        assert group.queue("receipts").counts["ready"] == 2
        if is_home_down:
            home.start()
        wait_until(lambda: group.groups().spread("receipts"), 60)
        receipts = group.queue("receipts")
        assert (receipts.counts["ready"], receipts.settings.attempts_max) == (2, 9)
        client.resume("receipts")
        wait_until(lambda: group.queue("receipts").counts["done"] == 2, 60)


@pytest.mark.parametrize("remedy", ["deploy", "purge"])
def test_doctor_reports_follow_ups_that_a_rollback_left_without_a_queue(tmp_path, remedy):
    def findings():
        found = json.loads(Shell(home)("doctor", "--json").out)["findings"]
        return [each for each in found if each["code"] == "group_queue"]

    with (
        installation(tmp_path, 2, "orders") as (home, extra),
        Client(extra.addresses, timeout=60) as group,
    ):
        with shop(tmp_path, home) as (reload, charge):
            home.kill_all()
            reload()
            wait_until(charge, 60)
        home.start()
        (finding,) = findings()
        assert "queue receipts has 2 tasks here" in finding["text"]
        if remedy == "deploy":
            with shop(tmp_path, home) as (reload, _):
                reload()
                wait_until(lambda: group.queue("receipts").counts["done"] == 2, 60)
        else:
            _, *words = finding["advice"].split("`")[-2].split()
            Shell(home).words(*words, "--yes")
        assert not findings()
