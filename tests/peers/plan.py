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
from tests.peers.measuring import Kind, Setup
from tests.peers.processes import output_of
from tests.peers.record import BASELINE, CURRENT, STEPS_BASELINE

TARGET_TABLES = ("kinds", "result_ttl", "steady", "http", "steps", "single_calls", "failover")
TABLES = (*TARGET_TABLES, "frameworks", "transports", "brokers", "bridges")
MODULES = {"kinds": "costs", "steady": "costs", "result_ttl": "frameworks"}
"""The measuring program of each table that is not named after its program."""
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
Rows = Mapping[str, float | list[float]]


@dataclass(frozen=True)
class Measurement:
    """One turn of one column. It starts its own servers, so that idle ones take no CPU."""

    table: str
    column: str
    part: str
    run: Callable[[], Rows]
    is_peer: bool = False

    @property
    def name(self) -> str:
        return f"{self.table} {self.part}".strip() + f": {self.column}"


@dataclass(frozen=True)
class Plan:
    """The measurements of a run.

    Attributes:
        pythons: The interpreter of each version of raftq, by column.
    """

    pythons: dict[str, str]
    rounds: int
    seconds: float

    def __iter__(self) -> Iterator[Measurement]:
        # After the first round every figure has a value, even if the run ends early.
        yield from self._round(0)
        yield from self._once()
        for number in range(1, self.rounds):
            yield from self._round(number)

    def _round(self, number: int) -> list[Measurement]:
        """Return a round. Every other one runs backwards, so that no column always goes first."""
        measurements = [*self._targets(), *self._comparisons()]
        return measurements[:: -1 if number % 2 else 1]

    def _targets(self) -> Iterator[Measurement]:
        versions = (BASELINE, CURRENT)
        yield self._raftq("kinds", BASELINE, Kind.PLAIN)
        for kind in Kind:
            yield self._raftq("kinds", CURRENT, kind)
        yield self._raftq("result_ttl", CURRENT, Kind.RESULT_TTL)
        yield self._peer(
            "result_ttl", "Dramatiq", "Redis, fsync", Kind.RESULT_TTL, has_results=False
        )
        for table in ("steady", "single_calls"):
            for version in versions:
                yield self._raftq(table, version)
        for transport in (transports.NATIVE, transports.HTTP):
            yield self._transport("http", transport)
        for version in (STEPS_BASELINE, CURRENT):
            yield self._bench("steps", version, "steps-100", f"--seconds={3 * self.seconds}")
        for case, count in {"leader-killed": 2, "leader-hangs": 1}.items():
            for version in versions:
                yield self._bench("failover", version, case, f"--disturbances={count}")

    def _comparisons(self) -> Iterator[Measurement]:
        yield self._raftq("frameworks", CURRENT, Kind.OPTIONS)
        yield self._peer("frameworks", "Dramatiq", "Redis", Kind.OPTIONS, has_results=False)
        yield self._peer("frameworks", "Dramatiq", "Redis", Kind.OPTIONS)
        yield self._peer("frameworks", "Celery", "Redis", Kind.OPTIONS)
        for transport in transports.TRANSPORTS:
            yield self._transport("transports", transport)
        yield self._raftq("brokers", CURRENT)
        yield self._peer("brokers", "NATS", "NATS, fsync")
        yield self._raftq("bridges", CURRENT, "sends")
        yield self._peer("bridges", "Celery", "Redis, fsync", "sends")

    def _once(self) -> Iterator[Measurement]:
        """Yield the slow measurements, on which no target depends."""
        yield self._peer("frameworks", "Dramatiq", "RabbitMQ", Kind.OPTIONS)
        yield self._peer("frameworks", "Celery", "RabbitMQ", Kind.OPTIONS)
        yield self._peer("brokers", "RabbitMQ", "RabbitMQ quorum queue")
        yield self._peer("brokers", "NATS", "NATS, default")
        yield self._raftq("bridges", CURRENT, "drains")
        yield self._peer("bridges", "Celery", "Redis, fsync", "drains")

    def _raftq(self, table: str, version: str, part: str = "") -> Measurement:
        def run() -> Rows:
            python = self.pythons[version]
            with tempfile.TemporaryDirectory() as data, cluster_of(python, Path(data)) as cluster:
                pids = [node.process.pid for node in cluster.nodes]
                setup = Setup("raftq", part, cluster.addresses, None, data, self.seconds, pids)
                rows = _run_module(python, table, setup)
                cluster.kill_all()  # A graceful shutdown would only take time.
                return rows

        return Measurement(table, version, part, run)

    def _peer(
        self, table: str, kind: str, server: str, part: str = "", *, has_results: bool = True
    ) -> Measurement:
        def run() -> Rows:
            with tempfile.TemporaryDirectory() as data, ExitStack() as stack:
                address = stack.enter_context(SERVERS[server](Path(data, "broker")))
                results = address if has_results else None
                if results and server == "RabbitMQ":
                    results = stack.enter_context(servers.redis(Path(data, "results")))
                setup = Setup(kind, part, address, results, data, self.seconds)
                return _run_module(sys.executable, table, setup)

        column = server if table in ("brokers", "bridges") else f"{kind} + {server}"
        column += "" if has_results else ", no results"
        return Measurement(table, column, part, run, is_peer=True)

    def _transport(self, table: str, transport: transports.Transport) -> Measurement:
        run = partial(transports.measure, transport, self.seconds)
        return Measurement(table, transport.name, "", run)

    def _bench(self, table: str, version: str, case: str, *flags: str) -> Measurement:
        def run() -> Rows:
            command = ["-m", "raftq", "bench", "--json", "--rounds=1", f"--case={case}", *flags]
            output = output_of(self.pythons[version], *command, timeout_seconds=600)
            return {
                f"{case}: {figure['what']} {figure['unit']}".strip(): figure["values"]
                for figure in json.loads(output)["figures"]
            }

        return Measurement(table, version, case, run)


def _run_module(python: str, table: str, setup: Setup) -> Rows:
    peer, timeout = json.dumps(asdict(setup)), 120 + 20 * setup.seconds
    command = [python, "-m", f"tests.peers.{MODULES.get(table, table)}"]
    return json.loads(output_of(*command, timeout_seconds=timeout, PEER=peer))
