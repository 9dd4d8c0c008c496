"""The tables of `make bench-peers`, and the contenders that each one compares."""

from collections.abc import Callable, Generator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from tests.peers import nodes, servers
from tests.peers.measuring import STEADY, Kind
from tests.peers.nodes import Layout
from tests.peers.record import BASELINE, CONTROL, CPU_BASELINE, CURRENT, ONE_NODE, column_of

SERVERS = {
    "Redis": servers.redis,
    "Redis, fsync": lambda directory: servers.redis(
        directory, "--appendonly", "yes", "--appendfsync", "always"
    ),
    "NATS, fsync": partial(servers.nats, fsync=True),
    "NATS, default": partial(servers.nats, fsync=False),
    "RabbitMQ": partial(servers.rabbitmq, nodes=1),
    "RabbitMQ quorum queue": partial(servers.rabbitmq, nodes=3),
}
TRANSPORTS = {
    "native": Layout(),
    "native with TLS": Layout(has_tls=True),
    "HTTP": Layout(is_http=True),
    "HTTPS": Layout(is_http=True, has_tls=True),
    "native, 2 ms each way": Layout(delay_ms=2),
    "native, 20 ms each way": Layout(delay_ms=20),
}


@dataclass(frozen=True)
class Contender:
    """One column of a table.

    Attributes:
        start: Takes an interpreter and a directory, runs the servers, and yields the fields of
            `Setup` that describe them.
        version: The raftq that runs its program and nodes: `CURRENT`, `CONTROL` or a baseline.
        module: Its measuring program, if that differs from the table's.
    """

    label: str
    start: Callable[[str, Path], AbstractContextManager[dict[str, object]]]
    version: str = CURRENT
    module: str = ""
    is_peer: bool = False

    @property
    def column(self) -> str:
        return column_of(self.label, self.version)


@dataclass(frozen=True)
class Table:
    """A measuring program, the part of it to run, and the contenders that run it in turns."""

    module: str
    contenders: Sequence[Contender]
    part: str = ""


def _raftq(*others: str, label: str = CURRENT, layout: Layout | None = None) -> list[Contender]:
    """Return this version's contender, and the same one in other versions."""

    def start(python: str, directory: Path) -> AbstractContextManager[dict[str, object]]:
        return nodes.running(python, layout or Layout(), directory)

    return [Contender(label, start, version) for version in (CURRENT, *others)]


def _peer(kind: str, server: str, *, has_results: bool = True) -> Contender:
    @contextmanager
    def start(_python: str, directory: Path) -> Generator[dict[str, object]]:
        with ExitStack() as stack:
            address = stack.enter_context(SERVERS[server](directory / "broker"))
            results = address if has_results else None
            if results and server == "RabbitMQ":
                results = stack.enter_context(servers.redis(directory / "results"))
            yield {"kind": kind, "address": address, "results": results}

    label = f"{kind} + {server}" + ("" if has_results else ", no results")
    return Contender(label, start, is_peer=True)


def _broker(kind: str, server: str) -> Contender:
    return replace(_peer(kind, server), label=server)


def _no_servers(_python: str, _directory: Path) -> AbstractContextManager[dict[str, object]]:
    return nullcontext({})


def _transports() -> Generator[Contender]:
    for label, layout in TRANSPORTS.items():
        others = () if layout.delay_ms else (BASELINE,)  # The delay would hide any difference.
        yield from _raftq(*others, label=label, layout=layout)


TABLES = {
    "frameworks": Table(
        "frameworks",
        [
            *_raftq(CONTROL, BASELINE),
            *_raftq(label=ONE_NODE, layout=Layout(nodes=1)),
            _peer("Dramatiq", "Redis", has_results=False),
            _peer("Dramatiq", "Redis"),
            _peer("Dramatiq", "RabbitMQ"),
            _peer("Celery", "Redis"),
            _peer("Celery", "Redis, fsync"),
            _peer("Celery", "RabbitMQ"),
        ],
        Kind.OPTIONS,
    ),
    "result_ttl": Table(
        "frameworks",
        [*_raftq(BASELINE), _peer("Dramatiq", "Redis, fsync", has_results=False)],
        Kind.RESULT_TTL,
    ),
    "plain": Table("costs", _raftq(CONTROL, BASELINE, CPU_BASELINE), Kind.PLAIN),
    "kinds": Table("costs", _raftq(BASELINE)),
    "steady": Table("costs", _raftq(BASELINE), STEADY),
    "single_calls": Table(
        "single_calls",
        [*_raftq(CONTROL, BASELINE), Contender("floor", _no_servers, module="floor")],
    ),
    "life_cycles": Table("life_cycles", _raftq(BASELINE)),
    "steps": Table("durable_steps", _raftq(BASELINE)),
    "failover": Table(
        "failover", [Contender(CURRENT, _no_servers, version) for version in (CURRENT, BASELINE)]
    ),
    "brokers": Table(
        "brokers",
        [
            *_raftq(BASELINE),
            _broker("NATS", "NATS, fsync"),
            _broker("RabbitMQ", "RabbitMQ quorum queue"),
            _broker("NATS", "NATS, default"),
        ],
    ),
    "bridges": Table("bridges", [*_raftq(BASELINE), _broker("Celery", "Redis, fsync")]),
    "transports": Table("transports", list(_transports())),
}
