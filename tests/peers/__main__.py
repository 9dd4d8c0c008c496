"""`make bench-peers`: compares raftq with its peers and updates docs/benchmarks.md.

It also compares raftq with itself and with earlier releases, and prints which targets are met.
"""

import argparse
import os
import re
import sys
import tempfile
import time
from contextlib import suppress
from dataclasses import replace
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from tests.generators.performance import publish_peers
from tests.peers.nodes import install
from tests.peers.plan import TABLES, Contender, Table
from tests.peers.processes import NotMeasured, find_program, output_of
from tests.peers.record import BASELINE, REVISIONS, Record
from tests.peers.rounds import measure_round
from tests.peers.tables import page_tables
from tests.peers.targets import is_noisy, targets_table

from raftq.local_cluster import raise_keyboard_interrupts
from raftq.selftest.bench.machine import describe_machine

DEFAULTS = {"rounds": 5, "slices": 8, "seconds": 0.25}
"""The flags that affect the figures. Other values appear in the command under a table."""


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--table", choices=TABLES, action="append", help="measure only this; may be repeated")
    add("--rounds", type=int, help="the rounds of a table; up to twice as many if it is noisy")
    add("--slices", type=int, help="the slices of a timed loop in each round")
    add("--seconds", type=float, help="the duration of a slice")
    add("--baseline", default=REVISIONS[BASELINE], help="the git revision to compare with")
    add("--no-baseline", action="store_true", help="skip the other revisions")
    add("--alone", action="store_true", help="skip the peers, and do not update the page")
    add("--no-publish", action="store_true", help="do not update the page")
    add("--from", dest="source", type=Path, metavar="FILE", help="load a run instead of measuring")
    parser.set_defaults(**DEFAULTS)
    asked = parser.parse_args()
    for name in DEFAULTS:
        if not getattr(asked, name) > 0:
            parser.error(f"--{name} must be positive")
    return asked


def peer_versions() -> list[str]:
    found = []
    for name in ("Celery", "Dramatiq"):
        with suppress(PackageNotFoundError):
            found.append(f"{name} {version(name)}")
    with suppress(OSError, NotMeasured):
        printed = output_of(find_program("nats-server"), "--version")
        found.append("NATS " + printed.split()[-1].lstrip("v"))
    with suppress(OSError, NotMeasured):
        printed = output_of(find_program("redis-server"), "--version")
        found.append("Redis " + printed.split("v=")[1].split()[0])
    with suppress(NotMeasured):  # `rabbitmqctl version` would leave a daemon running.
        path = os.path.realpath(find_program("rabbitmq-server"))
        found += [f"RabbitMQ {number}" for number in re.findall(r"_server-([\d.]+)", path)]
    return found


def new_record(asked: argparse.Namespace) -> Record:
    machine = describe_machine(Path(tempfile.gettempdir()))  # The servers keep their data there.
    given = {name: getattr(asked, name) for name in DEFAULTS}
    return Record(
        {
            "revision": output_of("git", "describe", "--always", "--dirty").strip(),
            "revisions": REVISIONS | {BASELINE: asked.baseline},
            "flags": [f"--{name} {given[name]}" for name in given if given[name] != DEFAULTS[name]],
            "machine": {**machine, "versions": peer_versions()},
            "is_partial": asked.alone,
        }
    )


def selected(table: Table, asked: argparse.Namespace) -> Table:
    def is_skipped(contender: Contender) -> bool:
        if contender.is_peer:
            return asked.alone
        return contender.version in REVISIONS and asked.no_baseline

    return replace(table, contenders=[each for each in table.contenders if not is_skipped(each)])


def python_of(raftq_version: str, record: Record) -> str:
    if (revision := record.settings["revisions"].get(raftq_version)) is None:
        return sys.executable
    try:
        return install(revision)
    except NotMeasured as error:
        sys.exit(f"cannot install {revision}; --no-baseline skips it: {error}")


def measure(asked: argparse.Namespace) -> Record:
    record, path = new_record(asked), Path("build", time.strftime("peers-%Y%m%d-%H%M%S.json"))
    print(f"The figures are saved in {path}; --from prints them again.", file=sys.stderr)
    for name in dict.fromkeys(asked.table or TABLES):
        table = selected(TABLES[name], asked)
        pythons = {each.version: python_of(each.version, record) for each in table.contenders}
        for number in range(1, 2 * asked.rounds + 1):
            if number > asked.rounds and not is_noisy(record, name):
                break
            began_at = time.monotonic()
            figures, problems = measure_round(
                table, pythons, slices=asked.slices, seconds=asked.seconds
            )
            for column, rows in figures.items():
                record.add(name, column, rows)
            if problems:
                record.problems.setdefault(name, {}).update(problems)
            record.save(path)
            failed = "".join(f"; {column} FAILED" for column in problems)
            seconds = time.monotonic() - began_at
            print(f"{name}: round {number} took {seconds:.0f} s{failed}", file=sys.stderr)
    return record


def main() -> None:
    asked = parse_arguments()
    raise_keyboard_interrupts()  # The servers are then stopped on SIGTERM too.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # Every process would compile its modules.
    record = Record.load(asked.source) if asked.source else measure(asked)
    print(*(text for name, text in page_tables(record).items() if name in record.figures), sep="\n")
    print(targets_table(record))
    for table, problems in record.problems.items():
        for column, reason in problems.items():
            print(f"In the table {table}, {column} failed: {reason}")
        if not record.is_complete(table):
            print(f"The table {table} is therefore not published.")
    if not (asked.no_publish or record.settings["is_partial"]):
        publish_peers(record)
    sys.exit(1 if record.problems else 0)


if __name__ == "__main__":
    main()
