"""Dramatiq's retries, pipelines and callbacks are accepted work, unlike an actor's own `send`."""

import threading
from collections import Counter

import dramatiq
import pytest
from dramatiq.middleware import Callbacks, GroupCallbacks, Pipelines, Retries, TimeLimit
from tests.support.compatibility import released
from tests.support.real_nodes.clusters import wait_until

from raftq.dramatiq import RaftqBroker, RaftqRateLimiterBackend

FLOWS = ["retry", "exhausted", "pipeline", "delayed", "success", "failure", "group", "send fails"]


class Shop:
    """Actors that wait at a gate, and then continue in every way. Each flow notes its name."""

    def __init__(self, url, time_limit_ms):
        limiter = RaftqRateLimiterBackend(url)
        retries = Retries(max_retries=0, min_backoff=1, max_backoff=1)
        middleware = [TimeLimit(interval=50), Callbacks(), Pipelines(), retries]
        self.broker = RaftqBroker(url, middleware=[*middleware, GroupCallbacks(limiter)])
        self.broker.emit_after("process_boot")
        self.worker = dramatiq.Worker(self.broker, worker_threads=len(FLOWS), worker_timeout=50)
        self.gate, self.runs, self.notes = threading.Event(), [], []
        self.first = dramatiq.actor(self._first, actor_name="first", broker=self.broker)
        self.note = dramatiq.actor(self._note, actor_name="note", broker=self.broker)
        self.first.options["time_limit"] = time_limit_ms

    def _first(self, name):
        self.runs.append(name)
        self.gate.wait(60)
        if name == "retry" and self.runs.count(name) == 2:
            self._note(name)
        elif name in ("retry", "exhausted", "failure"):
            raise dramatiq.Retry if name == "retry" else ValueError
        elif name == "send fails":
            with pytest.raises(dramatiq.ConnectionFailed):
                self.note.send("sent by an actor's own code")
            self._note(name)
        return name

    def _note(self, name, *_):
        self.notes.append(name if isinstance(name, str) else name["args"][0])

    def send(self, name):
        options = {
            "retry": {"max_retries": 1},
            "exhausted": {"on_retry_exhausted": "note"},
            "success": {"on_success": "note"},
            "failure": {"on_failure": "note"},
        }
        message = self.first.message_with_options(args=(name,), **options.get(name, {}))
        if name in ("pipeline", "delayed"):
            following = self.note.message_with_options(delay=50 if name == "delayed" else None)
            dramatiq.pipeline([message, following], broker=self.broker).run()
        elif name == "group":
            group = dramatiq.group([message], broker=self.broker)
            group.add_completion_callback(self.note.message(name))
            group.run()
        else:
            self.broker.enqueue(message)

    def start(self, names):
        for name in names:
            self.send(name)
        self.worker.start()
        wait_until(lambda: len(self.runs) == len(names))

    def expect_each_once(self, names):
        wait_until(lambda: len(self.notes) >= len(names))
        assert Counter(self.notes) == Counter(names)
        assert Counter(self.runs) == Counter([*names, "retry"])


@pytest.fixture
def time_limit_ms():
    return 600_000


@pytest.fixture
def shop(project, time_limit_ms):
    made = Shop(f"{project.url}?timeout=1s", time_limit_ms)
    yield made
    made.gate.set()
    made.worker.stop()
    made.broker.url.client.close()


def test_a_worker_continues_every_flow_in_a_full_queue(project, shop):
    shop.start(FLOWS)
    project.client.enqueue("default", b"", delay=600)
    project.client.set_queue("default", max_tasks=1)
    shop.gate.set()
    shop.expect_each_once(FLOWS)


def test_every_flow_waits_through_an_outage(project, shop, caplog):
    shop.start(FLOWS)
    project.cluster.kill_all()
    shop.gate.set()
    wait_until(lambda: shop.notes and caplog.text.count("waiting for the raftq") > len(FLOWS))
    project.cluster.start()
    shop.expect_each_once(FLOWS)


@pytest.mark.parametrize("time_limit_ms", [1_500])
def test_a_worker_waits_beyond_the_time_limit_but_not_at_shutdown(project, shop, caplog):
    shop.start(["retry"])
    project.cluster.kill_all()
    shop.gate.set()
    wait_until(lambda: "Time limit exceeded" in caplog.text)
    waits = caplog.text.count("waiting for the raftq")
    wait_until(lambda: caplog.text.count("waiting for the raftq") > waits)
    stopping = threading.Thread(target=shop.worker.stop)
    stopping.start()
    wait_until(lambda: "Unexpected failure in after_process_message" in caplog.text)
    project.cluster.start()
    stopping.join()
    assert shop.runs == ["retry"]


@pytest.mark.parametrize("release", [released.FIFTH_COMMIT])
def test_at_the_quota_of_an_old_node_the_attempt_fails_and_frees_its_thread(project, shop):
    shop.gate.set()
    shop.send("retry")
    project.client.set_quota(max_tasks=1)
    shop.worker.start()
    wait_until(
        lambda: [(x.state, x.failures) for x in project.client.tasks()] == [("scheduled", 1)]
    )
    assert shop.runs == ["retry"]
