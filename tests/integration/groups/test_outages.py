"""With a group down, every operation and command works, or fails with an error that names it.

Nothing here measures time. A call that must not wait for a group gets a timeout that is longer
than the deadline of the whole table.
"""

import asyncio
import inspect
import io
import re
import signal
import sys
import threading
from collections import Counter
from concurrent.futures import Future, wait
from contextlib import ExitStack, contextmanager
from itertools import count
from types import SimpleNamespace
from uuid import UUID

import pytest
import typer
from tests.support.real_nodes.clusters import ENVIRONMENT
from tests.support.real_nodes.installations import clusters
from tests.support.real_nodes.outage_table import COMMANDS, METHODS, OTHER_COMMANDS, Needs

from raftq import App, AsyncClient, Client, Jobs, OutcomeUnknown, RaftqError, UnavailableError
from raftq.cli.commands import build, run
from raftq.client.events import BlockingEvents, Events
from raftq.client.groups import shared_views
from raftq.protocol.commands import AckItem, FailItem
from raftq.protocol.options import NewTask, WorkerDescription
from raftq.protocol.placement import in_group

pytestmark = pytest.mark.failover

LONG, SHORT, DEADLINE = 600, 3, 60
NAMES = ("home group", "group 1")
NUMBERS = count()


def public_methods(kind):
    inherited = dir(list) if issubclass(kind, list) else ()
    names = [name for name in dir(kind) if name[0] != "_" and name not in inherited]
    return [name for name in names if inspect.isroutine(getattr(kind, name))]


def row_name(kind, name):
    """Return the name of the blocking method if this is its async version."""
    return name[1:] if name[0] == "a" and hasattr(kind, name[1:]) else name


def command_names(command, words=()):
    children = getattr(command, "commands", {})
    nested = [x for name, each in children.items() for x in command_names(each, (*words, name))]
    return nested or [" ".join(words)]


@pytest.mark.parametrize("kind", METHODS)
def test_every_public_method_has_a_row(kind):
    rows, local = METHODS[kind]
    assert {row_name(kind, name) for name in public_methods(kind)} == {*rows, *local.split()}


def test_every_command_has_a_row():
    assert set(command_names(typer.main.get_command(build()))) == {*COMMANDS, *OTHER_COMMANDS}


def make_app(addresses, timeout):
    app = App(addresses, spread=["spread"], timeout=timeout, connect_timeout=timeout)

    @app.task(queue="spread", name="double")
    def double(number: int) -> int: ...

    @app.task(queue="listeners", on="news", name="listen")
    def listen(number: int) -> None: ...

    @app.batch(queue="batches", size=2, wait=1, name="collect")
    def collect(items: list[int]) -> None: ...

    @app.schedule(every="1d")
    @app.task(queue="listeners", name="tidy")
    def tidy() -> None: ...

    return app


def receiver(kind, s):
    """Return the object whose method a row calls."""
    double = s.app.named("double")
    return {
        "Client": lambda: s.client,
        "AsyncClient": lambda: s.async_client,
        "App": lambda: s.app,
        "ScheduleDecorator": lambda: s.app.schedule(every="1d", name="saved"),
        "Topic": lambda: s.app.topic("news"),
        "Task": lambda: double,
        "BatchTask": lambda: s.app.named("collect"),
        "Draft": lambda: double.draft(1),
        "Flow": lambda: double.s(1),
        "Chain": lambda: s.app.chain(double.s(1), double.s()),
        "Group": lambda: s.app.group(double.s(1), double.s(2)),
        "Job": lambda: s.job,
        "Jobs": lambda: Jobs([s.job]),
    }[kind.__name__]()


class ThreadOutput(io.TextIOBase):
    """A stream that keeps what each thread writes."""

    encoding = "utf-8"

    def __init__(self):
        self.texts = Counter()

    def write(self, text):
        thread = threading.current_thread()
        self.texts[thread] = self.texts.get(thread, "") + text
        return len(text)


def in_thread(function, *arguments):
    """Call a function on a thread that cannot keep the tests from ending."""
    future = Future()

    def main():
        try:
            future.set_result(function(*arguments))
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=main, daemon=True).start()
    return future


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Two groups of two nodes, so that one node is no majority, and a used cluster besides."""
    directory = tmp_path_factory.mktemp("outages")
    with clusters(directory, 2, size=2) as groups, clusters(directory / "other", 1) as (other,):
        with Client(groups[0].addresses) as client, Client(other.addresses) as outsider:
            outsider.enqueue("q", b"x")
            for name in ("spread", "wide", "target", "ready", "leased", "dead", "done"):
                client.spread_queue(name)
            client.set_schedule("daily", "listeners", b"x", every="1d")
            client.add_group(groups[1].addresses)
        yield SimpleNamespace(groups=groups, other=other, directory=directory)


@contextmanager
def outage(cluster, how):
    nodes = cluster.nodes[1:] if how == "minority" else cluster.nodes
    for node in nodes:
        node.send(signal.SIGSTOP) if how == "hung" else node.kill()
    try:
        yield
    finally:
        for node in nodes:
            node.send(signal.SIGCONT) if how == "hung" else node.start()
        cluster.wait_ready(DEADLINE)


class Run:
    """The whole table for one outage. Its programs have used both groups before that begins."""

    def __init__(self, site, down, how, stack):
        self.site, self.down, self.how = site, down, how
        self.loop = asyncio.new_event_loop()
        running = in_thread(self.loop.run_forever)
        stack.callback(self.loop.close)
        stack.callback(running.result, DEADLINE)
        stack.callback(self.loop.call_soon_threadsafe, self.loop.stop)
        self.programs = {timeout: self.program(timeout, stack) for timeout in (LONG, SHORT)}
        self.client = self.programs[LONG]["client"]
        self.output = ThreadOutput()

    def on_loop(self, awaitable):
        async def main():
            return await awaitable

        return asyncio.run_coroutine_threadsafe(main(), self.loop).result()

    def program(self, timeout, stack):
        addresses = self.site.groups[0].addresses
        client, app = Client(addresses, timeout=timeout), make_app(addresses, timeout)
        async_client = AsyncClient(addresses, timeout=timeout)
        stack.callback(client.close)
        stack.callback(lambda: [self.on_loop(x) for x in (async_client.close(), app.aclose())])
        client.queues(timeout=DEADLINE)
        app.access.run(lambda each: each.queues(timeout=DEADLINE))
        for each in (async_client, self.on_loop(app.access.client())):
            self.on_loop(each.queues(timeout=DEADLINE))
        return {"client": client, "async_client": async_client, "app": app, "timeout": timeout}

    def cases(self):
        """Return a subject for each variant of each row, with what is expected of it."""
        rows = [(None, name, row) for name, row in COMMANDS.items()]
        for kind, (table, _) in METHODS.items():
            named = [(name, table.get(row_name(kind, name))) for name in public_methods(kind)]
            rows += [(kind, name, row) for name, row in named if row]
        has_variants = (Needs.TASK, Needs.QUEUE, Needs.CHOSEN)
        return [
            self.subject(kind, name, row, group)
            for kind, name, row in rows
            for group in ((0, 1) if row.needs in has_variants else (0,))
        ]

    def subject(self, kind, name, row, group):
        is_wide = row.needs is Needs.QUEUE and group
        needed = {0, 1} if is_wide or row.needs is Needs.ALL else {group}
        fails = self.down in needed and row.needs not in (Needs.ANY, Needs.PICKED)
        # A new process can learn of other groups only from a node of the home group.
        is_blind = kind is None and self.down == 0 and self.how != "minority"
        waits = (fails and row.waits) or is_blind or row.needs is Needs.PICKED
        number, cluster = next(NUMBERS), self.site.groups[group]
        s = SimpleNamespace(kind=kind, name=name, row=row, group=group, is_blind=is_blind)
        vars(s).update(
            self.programs[SHORT if waits else LONG],
            fails=fails,
            queue="wide" if is_wide else f"q{number}",
            id=UUID(bytes=in_group(self.client.new_id(), group)),
            new_task=NewTask(in_group(self.client.new_id(), group), b"x"),
            file=self.site.directory / f"backup{number}",
            other_addresses=self.site.other.addresses,
            peer_address=cluster.nodes[0].peer,
            survivor="n1",
            token=0,
        )
        s.job = s.app.job(s.id)
        return s

    def prepare(self, cases):
        """Create the subjects' queues and tasks."""
        client, parts = self.client, []
        client.cancel_where(queue="leased")  # Those of the previous outage.
        indexes = [client.group(x).cluster().commit_index for x in (0, 1)]
        for s in cases:
            s.positions = "0:{},1:{}".format(*indexes)
            if s.row.needs is Needs.TASK:
                s.queue = s.row.state
                parts.append((s.queue, [NewTask(s.id.bytes, b"x")]))
            elif s.queue != "wide" and s.row.state is None:
                client.pause(s.queue)
            elif s.queue != "wide":
                parts.append((s.queue, [client.new_task(b"x")]))
        for at in range(0, len(parts), 50):
            client.enqueue_parts(parts[at : at + 50])
        by_id = {s.id.bytes: s for s in cases}
        for group in (client.group(0), client.group(1)):
            with group:
                for state in ("leased", "dead", "done"):
                    leases = group.lease(state, worker="w", count=200, lease="1h", takes_steps=True)
                    for lease in [each for each in leases if each.task_id in by_id]:
                        by_id[lease.task_id].token = lease.token
        tokens = {x: [s.token for s in cases if s.queue == x] for x in ("dead", "done")}
        client.fail_many([FailItem(each, "no", is_final=True) for each in tokens["dead"]])
        client.ack_many([AckItem(each) for each in tokens["done"]])
        client.announce_worker("w", WorkerDescription(queues=["calls"]))

    def call(self, s):
        """Run a row, and return whether it failed and its message."""
        if s.kind is None:
            return self.command(s)
        try:
            value = s.row.call(getattr(receiver(s.kind, s), s.name), s)
            if inspect.isawaitable(value):
                value = self.on_loop(value)
            elif isinstance(value, Events):
                self.on_loop(subscribe(value))
            elif isinstance(value, BlockingEvents):
                with value:
                    pass
            elif inspect.isasyncgen(value):
                self.on_loop(anext(value, None))
                self.on_loop(value.aclose())
            elif s.name in ("tasks", "as_completed", "feed"):
                list(value)
        except (UnavailableError, OutcomeUnknown) as error:
            return True, error.message
        except RaftqError as error:
            if not s.row.answer or s.row.answer not in error.message:
                raise
        return False, ""

    def command(self, s):
        words = [*s.name.split(), *s.row.call.format(**vars(s)).split()]
        words += ["--address", self.site.groups[0].addresses]
        # Both samples of `top` wait for a group that is down, and then show it as such.
        timeout = min(s.timeout, DEADLINE // 6) if s.name == "top" else s.timeout
        with pytest.raises(SystemExit) as ended:
            run([*words, "--timeout", f"{timeout}s"])
        text = self.output.texts.get(threading.current_thread(), "")
        is_answer = s.row.answer and s.row.answer in text and s.row.one_node
        if ended.value.code in (4, 124) and not is_answer:
            return True, text
        assert not ended.value.code or (s.row.answer and s.row.answer in text), text
        return False, text

    def fault(self, s, future):
        """Return what is wrong with the outcome of a row."""
        if not future.done():
            return "it is still waiting"
        if error := future.exception():
            return repr(error)
        has_failed, text = future.result()
        # A command whose time ends before its first handshake cannot know of groups either.
        has_no_handshake = s.kind is None and s.timeout == SHORT and "(no answer yet)" in text
        if s.is_blind or (s.fails and self.down == 0 and has_no_handshake):
            has_address = any(node.native in text for node in self.site.groups[0].nodes)
            return None if has_failed and has_address else f"it reported {text!r}"
        if not has_failed:
            may_work = not s.fails or (s.row.one_node and self.how == "minority")
            return None if may_work else "it succeeded"
        if not s.fails and s.row.needs is not Needs.PICKED:
            return f"it failed: {text!r}"
        # On a busy machine, a short timeout can also expire in a group that is up.
        names = (
            NAMES if s.timeout == SHORT and (s.kind is None or not s.fails) else [NAMES[self.down]]
        )
        return None if re.search("|".join(names), text) else f"it names no group: {text!r}"


async def subscribe(events):
    async with events:
        pass


@pytest.mark.parametrize("how", ["closed", "hung", "minority"])
@pytest.mark.parametrize("down", [0, 1], ids=["home", "extra"])
def test_every_operation_works_or_names_the_group_that_is_down(site, down, how, monkeypatch):
    monkeypatch.setattr("os.environ", ENVIRONMENT)
    with ExitStack() as stack:
        table = Run(site, down, how, stack)
        cases = table.cases()
        table.prepare(cases)
        monkeypatch.setattr(shared_views, "key_of", lambda *_: "")  # Commands are new processes.
        monkeypatch.setattr(sys, "stdout", table.output)
        monkeypatch.setattr(sys, "stderr", table.output)
        with outage(site.groups[down], how):
            futures = []
            for s in cases:
                futures.append(in_thread(table.call, s))
                wait(futures[-1:], 0.03 if s.kind is None else 0.002)  # This limits the load.
            wait(futures, DEADLINE)
            faults = [
                f"{s.kind.__name__ if s.kind else 'raftq'} {s.name} ({s.group}): {fault}"
                for s, future in zip(cases, futures, strict=True)
                if (fault := table.fault(s, future))
            ]
        monkeypatch.undo()
    assert not faults, f"{len(faults)} of {len(cases)} are wrong:\n" + "\n".join(faults)
