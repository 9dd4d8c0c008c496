"""Which measurements a run takes, and in which order."""

import json
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

from tests.peers import servers, transports
from tests.peers.baseline import cluster_of
from tests.peers.measuring import Setup
from tests.peers.processes import output_of
from tests.peers.record import CURRENT

TABLES = ("single_calls", "brokers", "bridges", "frameworks", "transports", "bench")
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
COMPARED_CASES = {
    "paced": (),
    "enqueue-128": (),
    "blocking-enqueue": (),
    "enqueue-batched": (),
    "leader-killed": ("--disturbances=3",),
    "leader-hangs": ("--disturbances=1",),
}
"""The cases of `raftq bench` that both versions run, with their flags."""
UNIQUE_KEYS = 10_000
ARGUMENTS = ("text", "bytes")
Rows = Mapping[str, float | list[float]]


@dataclass(frozen=True)
class Measurement:
    """One turn of one column. It starts its own servers, so that idle ones take no CPU."""

    table: str
    column: str
    part: str
    run: Callable[[], Rows]

    @property
    def name(self) -> str:
        return f"{self.table} {self.part}".strip() + f": {self.column}"


@dataclass(frozen=True)
class Plan:
    """The measurements of a run.

    Attributes:
        pythons: The interpreter of each version of raftq, by column.
        tasks: The size of the backlog with which a node is rebuilt.
    """

    pythons: dict[str, str]
    rounds: int
    seconds: float
    tasks: int

    def __iter__(self) -> Iterator[Measurement]:
        # After the first round every figure has a value, even if the run ends early.
        yield from self._round(0)
        yield from self._once()
        for number in range(1, self.rounds):
            yield from self._round(number)

    def _round(self, number: int) -> Iterator[Measurement]:
        versions = list(self.pythons)[:: -1 if number % 2 else 1]
        for version in versions:
            yield self._raftq("single_calls", version)
        yield self._raftq("brokers", CURRENT)
        yield self._peer("brokers", "NATS", "NATS, fsync")
        yield self._peer("brokers", "RabbitMQ", "RabbitMQ quorum queue")
        for version in versions:
            yield self._raftq("bridges", version, "sends")
        yield self._peer("bridges", "Celery", "Redis, fsync", "sends")
        for argument in ARGUMENTS:
            for version in versions:
                yield self._raftq("frameworks", version, argument)
            yield self._peer("frameworks", "Dramatiq", "Redis", argument)
            yield self._peer("frameworks", "Celery", "Redis", argument)
        for transport in transports.TRANSPORTS:
            run = partial(transports.measure, transport, self.seconds)
            yield Measurement("transports", transport.name, "", run)
        keys = min(self.tasks, UNIQUE_KEYS)
        yield self._bench(CURRENT, "heavy-calls", f"--tasks={keys}")
        for case, flags in COMPARED_CASES.items():
            for version in versions:
                yield self._bench(version, case, f"--seconds={self.seconds}", *flags)

    def _once(self) -> Iterator[Measurement]:
        """Yield the long backlog case, and the measurements on which no target depends."""
        yield self._peer("brokers", "NATS", "NATS, default")
        yield self._raftq("bridges", CURRENT, "drains")
        yield self._peer("bridges", "Celery", "Redis, fsync", "drains")
        for argument in ARGUMENTS:
            yield self._peer("frameworks", "Dramatiq", "RabbitMQ", argument)
            yield self._peer("frameworks", "Celery", "RabbitMQ", argument)
        yield self._bench(CURRENT, "backlog", f"--tasks={self.tasks}")

    def _raftq(self, table: str, version: str, part: str = "") -> Measurement:
        python = self.pythons[version]

        def run() -> Rows:
            with tempfile.TemporaryDirectory() as data, cluster_of(python, Path(data)) as cluster:
                setup = Setup("raftq", part, cluster.addresses, None, data, self.seconds)
                return _run_module(python, table, setup)

        return Measurement(table, version, part, run)

    def _peer(self, table: str, kind: str, server: str, part: str = "") -> Measurement:
        def run() -> Rows:
            with tempfile.TemporaryDirectory() as data, ExitStack() as stack:
                results = address = stack.enter_context(SERVERS[server](Path(data, "broker")))
                if server == "RabbitMQ":
                    results = stack.enter_context(servers.redis(Path(data, "results")))
                setup = Setup(kind, part, address, results, data, self.seconds)
                return _run_module(sys.executable, table, setup)

        column = f"{kind} + {server}" if table == "frameworks" else server
        return Measurement(table, column, part, run)

    def _bench(self, version: str, case: str, *flags: str) -> Measurement:
        def run() -> Rows:
            command = ["-m", "raftq", "bench", "--json", "--rounds=1", f"--case={case}", *flags]
            output = output_of(self.pythons[version], *command, timeout_seconds=600)
            return {
                f"{case}: {figure['what']} {figure['unit']}".strip(): figure["values"]
                for figure in json.loads(output)["figures"]
            }

        return Measurement("bench", version, case, run)


def _run_module(python: str, module: str, setup: Setup) -> Rows:
    peer, timeout = json.dumps(asdict(setup)), 120 + 20 * setup.seconds
    command = [python, "-m", f"tests.peers.{module}"]
    return json.loads(output_of(*command, timeout_seconds=timeout, PEER=peer))
