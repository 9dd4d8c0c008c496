"""Derives releases from the checkout example, and deploys them with a symlink and SIGHUP."""

import json
import signal
import sys
from typing import NamedTuple

from tests.support.documentation.manual import DOCS
from tests.support.fork_server import Program
from tests.support.processes import children_of
from tests.support.real_nodes.nodes import wait_until
from tests.support.recipes.deployment import WAIT_SECONDS, Deployment

from raftq.client import Client
from raftq.protocol.wire.envelope import call_payload

HOSTS = ("east", "west")
STOCK = 100_000
_PROVIDERS = """
payment_url = create_payment

def charge(provider, order, cents):
    with open("../ledger", "a") as ledger:
        ledger.write(f"{order} {provider} {RELEASE}\\n")
    return payment_url(order, cents)

def create_payment(order: int, cents: int) -> str:
    return charge("bank", order, cents)

def charge_card(order: int, cents: int) -> str:
    return charge("card", order, cents)
"""
"""These providers ignore idempotency keys, so the ledger has every call."""
_FILL_STOCK = f"""
import shop
shop.create_tables()
with shop.engine.begin() as db:
    db.execute(shop.stock.update().values(available={STOCK}))
"""
_BANK = 'run.step("create-payment", create_payment, order, cents)'
_CARD = 'run.step("charge-card", charge_card, order, cents)'
_RENAME = {'run.step("reserve"': 'run.options(formerly="reserve").step("reserve-stock"'}
_DECLARED = {"@app.durable(": '@app.durable(patches=["cards"], '}
_RETIRED = {"@app.durable(": '@app.durable(retired_patches=["cards"], '}
_EDITS = {
    "first": {},
    "undeclared": {_BANK: _CARD},
    "only-versioned": {_BANK: _CARD, "@app.durable(": "@app.durable(version=2, "},
    "second": _RENAME | {_BANK: f'{_CARD} if run.patched("cards") else {_BANK}'} | _DECLARED,
    "third": _RENAME | {_BANK: _CARD} | _RETIRED,
    "without-the-name": _RENAME | {_BANK: _CARD},
}


def source_of(release):
    source = (DOCS / "examples/checkout/checkout.py").read_text()
    for old, new in _EDITS[release].items():
        assert source.count(old) == 1, old
        source = source.replace(old, new)
    return f"{source}\nRELEASE = {release!r}\n{_PROVIDERS}"


class Charge(NamedTuple):
    order: int
    provider: str
    release: str


class Shop(Deployment):
    """Each release is a directory, and each host is a symlink to one, with a worker in it."""

    def __init__(self, cluster, directory):
        super().__init__("checkout", cluster, directory)
        database = f"sqlite:///{directory}/checkout.sqlite3?timeout={WAIT_SECONDS}"
        self.environment["DATABASE_URL"] = database
        self.client = self.enter_context(Client(cluster.addresses, timeout=WAIT_SECONDS))
        self.task_ids = []
        """The index is the number of the order."""
        for release in _EDITS:
            (directory / release).mkdir()
            (directory / release / "checkout.py").write_text(source_of(release))

    def start_workers(self):
        assert self.start("stock", "-c", _FILL_STOCK).wait(WAIT_SECONDS) == 0
        command = ["-m", "raftq", "worker", "checkout:app", "--concurrency", 4, "--lease", "1m"]
        for host in HOSTS:
            (self.directory / host).symlink_to("first")
            self.workers.append(self.start(host, *command, cwd=self.directory / host))
        self.wait(lambda: all("worker_ready" in self.log(host) for host in HOSTS), "the workers")

    def deploy(self, release, *hosts):
        """Return once no process of these hosts, or of all hosts, has the previous release."""
        hosts = hosts or HOSTS
        workers = [self.workers[HOSTS.index(host)] for host in hosts]

        def processes():
            return {pid for worker in workers for pid in children_of(worker.pid)}

        old = processes()
        for host, worker in zip(hosts, workers, strict=True):
            (self.directory / "next").symlink_to(release)
            (self.directory / "next").replace(self.directory / host)
            worker.send_signal(signal.SIGHUP)
        self.wait(lambda: old.isdisjoint(processes()), "the old processes to exit")

    def wait(self, condition, what):
        wait_until(condition, what, WAIT_SECONDS, pause_seconds=0.1)

    def raftq(self, command, release="first"):
        finished = Program.run(
            [sys.executable, "-m", "raftq", *command.split(), "--timeout", f"{WAIT_SECONDS}s"],
            cwd=self.directory / release,
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
        )
        print(f"{release}$ raftq {command}\n{finished.stdout}{finished.stderr}")
        return finished

    def replay(self, release):
        """Return the number of tasks for each kind of problem, and the report on the patches."""
        finished = self.raftq("replay checkout:app --json", release)
        report = json.loads(finished.stdout)
        problems = [(x["kind"], x["count"]) for x in report["findings"] if not x["is_notice"]]
        assert finished.returncode == (1 if problems else 0)
        return problems, report["declared_patches"]

    def place(self, count):
        orders = range(len(self.task_ids), len(self.task_ids) + count)
        calls = [call_payload("checkout", [order, "teapot", 1], {}) for order in orders]
        self.task_ids += [task.uuid for task in self.client.enqueue_many("checkout", calls)]
        return list(orders)

    def pay(self, orders):
        for order in orders:
            self.client.signal(self.task_ids[order], "paid", b"\xc0")

    def wait_for(self, state, orders):
        """Wait until each order has been seen in a state, or in the wait of that name."""
        for order in orders:
            self.wait(lambda n=order: self._is_in(state, n), f"{state} of order {order}")

    def _is_in(self, state, order):
        task = self.client.task(self.task_ids[order])
        assert task.state == state or task.state not in ("done", "dead"), task
        return state in (task.state, task.wait and task.wait.step)

    def charges(self, orders):
        lines = map(str.split, (self.directory / "ledger").read_text().splitlines())
        return sorted(Charge(int(order), *rest) for order, *rest in lines if int(order) in orders)
