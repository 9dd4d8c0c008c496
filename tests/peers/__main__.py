"""`make bench-peers`: raftq beside its peers, rounds in turn; the method is in performance.md."""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path
from statistics import median

from tests.peers import servers

from raftq.cli.local_cluster import LocalCluster

PAGE = Path("docs/internals/performance.md")
SERVERS = {
    "redis": servers.redis,
    "redis-fsync": lambda folder: servers.redis(
        folder, "--appendonly", "yes", "--appendfsync", "always"
    ),
    "nats-fsync": lambda folder: servers.nats(folder, fsync=True),
    "nats": lambda folder: servers.nats(folder, fsync=False),
    "rabbitmq": servers.rabbitmq,
}
TABLES = {
    "frameworks": {
        "raftq": "raftq",
        "Dramatiq + Redis": "redis",
        "Dramatiq + RabbitMQ": "rabbitmq",
        "Celery + Redis": "redis",
        "Celery + RabbitMQ": "rabbitmq",
    },
    "bridges": {"Celery + raftq": "raftq", "Celery + Redis, fsync": "redis-fsync"},
    "brokers": {
        "raftq": "raftq",
        "NATS R3, fsync": "nats-fsync",
        "NATS R3, its default": "nats",
        "RabbitMQ quorum queue": "rabbitmq",
    },
}
"""Module → column → server."""


def one_round(module, column, addresses):
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        address = addresses.get(TABLES[module][column])
        if (
            TABLES[module][column] == "raftq"
        ):  # Anew, so that its snapshots take no CPU from the next one's round.
            address = stack.enter_context(LocalCluster(Path(folder))).addresses
        if address is None:
            raise servers.NotStarted("its server does not run")
        peer = json.dumps([column.split()[0], address, addresses.get("redis"), folder])
        command = [sys.executable, "-m", f"tests.peers.{module}"]
        ended = subprocess.run(command, env=os.environ | {"PEER": peer}, capture_output=True)
    if ended.returncode:
        raise servers.NotStarted(ended.stderr.decode().splitlines()[-1])
    return json.loads(ended.stdout)


def table(rounds):
    lines = [["", *rounds], ["---"] * (len(rounds) + 1)]
    for row in next(iter(rounds.values()), [[]])[0]:
        values = [median(each[row] for each in column) for column in rounds.values()]
        lines.append([row, *(f"{value:,.{int(value < 50)}f}" for value in values)])
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--alone", action="store_true", help="raftq only; the page stays as it is")
    parser.add_argument("--table", choices=TABLES, help="this one only; the page stays as it is")
    asked = parser.parse_args()
    addresses, missing, tables = {}, {}, []
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        for name in () if asked.alone else SERVERS:
            try:
                addresses[name] = stack.enter_context(SERVERS[name](Path(folder, name)))
            except servers.NotStarted as error:
                missing[name] = error
        for module, columns in TABLES.items():
            if asked.table not in (None, module):
                continue
            rounds = {}
            for column in list(columns)[: 1 if asked.alone else None] * asked.rounds:
                try:
                    figures = one_round(module, column, addresses)
                    rounds.setdefault(column, []).append(figures)
                except servers.NotStarted as error:
                    missing[column] = error
            tables.append(table(rounds))
    text = "\n".join(tables) + f"\nMedians of {asked.rounds} rounds on {os.cpu_count()} cores.\n"
    text += "".join(f"Not measured, or not each time: {k} ({why}).\n" for k, why in missing.items())
    print(text)
    if not asked.alone and not asked.table:
        text += f"Celery {version('celery')}, Dramatiq {version('dramatiq')}.\n"
        block = "(?s)(?<=<!-- peers -->\n).*?(?=<!-- end of peers -->)"
        PAGE.write_text(re.sub(block, lambda _: text, PAGE.read_text()))


main()
