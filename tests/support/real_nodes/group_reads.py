"""An installation that requires tokens, and helpers that put tasks into a chosen group."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from msgspec import structs
from tests.support.real_nodes.clusters import raftq_inside

from raftq import Client
from raftq.local_cluster import LocalCluster
from raftq.protocol.placement import in_group


@dataclass
class Guarded:
    """The groups, a token for everything, and a token that may only view the queue `mail`."""

    groups: list[LocalCluster]
    token: str
    mail_token: str

    def client(self, token: str | None = None, **options) -> Client:
        """Return a client that has not connected yet."""
        return Client(self.groups[0].addresses, token=token or self.token, **options)

    @property
    def variables(self) -> dict[str, str]:
        return {"RAFTQ_ADDRESSES": self.groups[0].addresses, "RAFTQ_TOKEN": self.token}

    @contextmanager
    def without(self, number: int) -> Iterator[None]:
        """Kill a group, and restart it afterwards."""
        self.groups[number].kill_all()
        try:
            yield
        finally:
            self.groups[number].start()


@contextmanager
def guarded(directory: Path, count: int, *spread: str) -> Iterator[Guarded]:
    """Start a home group and `count - 1` open groups, which share some queues."""
    admin, mail = (
        json.loads(raftq_inside("token", "new", *words, "--json").out)
        for words in (["admin"], ["mail", "--role", "view", "--queue", "mail"])
    )
    tokens = directory / "tokens"
    tokens.write_text(f"{admin['line']}\n{mail['line']}\n")
    made = Guarded([], admin["token"], mail["token"])
    with ExitStack() as stack:
        for number in range(count):
            settings = {"tokens-file": str(tokens)}
            made.groups.append(LocalCluster(directory / f"g{number}", 1, settings=settings))
            stack.callback(made.groups[-1].kill_all)
            made.groups[-1].start()
        with made.client() as client:
            for queue in spread:
                client.spread_queue(queue)
            for cluster in made.groups[1:]:
                client.add_group(cluster.addresses)
        yield made


def put(client: Client, number: int, queue: str, **options) -> bytes:
    """Enqueue a task in one group, and return its id."""
    task = client.new_task(b"x", **options)
    task = structs.replace(task, id=in_group(task.id, number))
    client.enqueue_many(queue, [task])
    return task.id
