"""An App in testing mode that writes to a ledger, and a command line for its in-memory cluster."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from tests.support.advice.ledger import command_in
from tests.support.real_nodes.clusters import raftq_inside

from raftq import current
from raftq.protocol.errors import CommitTimeout


class Shop:
    def __init__(self, app, testing, client, ledger, monkeypatch):
        self.app, self.testing, self.client, self.ledger = app, testing, client, ledger
        self.broker = testing._cluster
        self.outages = Counter()
        """How often each payment fails before it succeeds."""
        self.after_paying = {}
        self._monkeypatch = monkeypatch
        monkeypatch.setattr("raftq.client.AsyncClient", lambda *_, **__: testing.async_client())
        monkeypatch.setattr("raftq.cli.output.times.now_ms", lambda: testing.clock.wall_ms)

        @app.durable(queue="shop", name="shop_order", max_attempts=1)
        def order(name: str, sleeps: bool = False, note: str = "") -> None:
            current().step("charge", self.pay, f"charge-{name}")
            if sleeps:
                current().sleep("pack", "1h")
            current().step("ship", self.pay, f"ship-{name}")

        self.order = order
        self.place("bystander", queue="other", delay="1h")  # No advice may affect it.

    def pay(self, what: str, note: str = "") -> None:
        if self.outages[what]:
            self.outages[what] -= 1
            raise ConnectionError("503 from the bank")
        self.ledger.paid[what] += 1
        if interruption := self.after_paying.pop(what, None):
            with ThreadPoolExecutor() as operator:
                operator.submit(interruption).result()

    def step(self, name, note=""):
        current().step(name, self.pay, name, note)

    def start(self, task, owed, *args):
        """Run a task that should make the payments in `owed`, as far as it gets."""
        self.ledger.owed.update(owed.split())
        job = task.options(max_attempts=1).enqueue(*args)
        self.work()
        return job

    def place(self, name, *args, **options):
        self.ledger.owed |= {f"charge-{name}", f"ship-{name}"}
        return self.order.options(**options).enqueue(name, *args)

    def failed_order(self, name, **options):
        """Return an order that was charged, and then failed to ship. By default it is dead."""
        self.outages[f"ship-{name}"] += 1
        job = self.place(name, **options)
        self.testing.advance("1s")
        self.work()
        return job

    def work(self):
        for queue in ("default", "shop", "other") * 2:
            self.testing.run_pending(queue=queue, fail_fast=False)

    def work_raw(self):
        """Pay the payloads of the queue `raw`, as a script would."""
        for lease in self.client.lease("raw", worker="script", count=10):
            self.pay(lease.payload.decode())
            self.client.ack(lease.token)

    def check(self, **harm):
        """Let all tasks finish, and check the ledger."""
        self.work()
        self.testing.advance("3h")
        self.work()
        self.work_raw()
        self.ledger.check(**harm)

    def raftq(self, *words, code=0):
        ended = raftq_inside(*map(str, words))
        assert ended.code == code, ended
        return ended.out + ended.err

    def advice(self, *words, code=0):
        return self.ledger.read(self.raftq(*words, code=code))

    def error_of(self, job):
        assert job.status().state == "dead"
        return self.ledger.read(job.status().errors[-1])

    def follow(self, message, containing, *more):
        """Run a command of a message as it is written, with the queues for its placeholders."""
        queues = {"NAME": "shop", "TO": "other"}
        return self.raftq(*(queues.get(x, x) for x in command_in(message, containing)), *more)

    def lose_reply(self, kind):
        """Let the next call of a type have its effect, but report an unknown outcome."""
        execute = self.broker.execute

        def without_reply(call):
            reply = execute(call)
            if not isinstance(call, kind):
                return reply
            self._monkeypatch.setattr(self.broker, "execute", execute)
            raise CommitTimeout("the reply was lost")

        self._monkeypatch.setattr(self.broker, "execute", without_reply)
