"""`make bench-peers`: compares raftq with its peers and updates docs/benchmarks.md.

It also compares raftq with the floor and with another revision, and prints which targets are met.
"""

import argparse
import os
import sys
import tempfile
import time
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from tests.peers import baseline
from tests.peers.plan import TABLES, Measurement, Plan
from tests.peers.processes import NotMeasured, find_program, output_of
from tests.peers.record import BASELINE, CURRENT, Record
from tests.peers.tables import page_tables
from tests.peers.targets import targets_table
from tests.tidy.performance import PAGE, with_tables

from raftq.local_cluster import raise_keyboard_interrupts


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--rounds", type=int, default=3, help="how often the measurements are repeated")
    add("--seconds", type=float, default=1.0, help="the duration of a timed loop")
    add("--tasks", type=int, default=1_000_000, help="the backlog with which a node is rebuilt")
    add("--minutes", type=float, default=20, help="start no measurement after this time")
    add("--baseline", default="8a254926", metavar="REVISION", help="the revision to compare with")
    add("--no-baseline", action="store_true", help="skip the other revision")
    add("--alone", action="store_true", help="skip the peers, and do not update the page")
    add("--table", choices=TABLES, action="append", help="measure only this; may be repeated")
    add("--from", dest="source", type=Path, metavar="FILE", help="load a run instead of measuring")
    return parser.parse_args()


def peer_versions() -> list[str]:
    found = []
    for name in ("Celery", "Dramatiq"):
        with suppress(PackageNotFoundError):
            found.append(f"{name} {version(name)}")
    with suppress(OSError, NotMeasured):
        printed = output_of(find_program("nats-server"), "--version")
        found.append("NATS " + printed.split()[-1].lstrip("v"))
    return found


def new_record(asked: argparse.Namespace) -> Record:
    return Record(
        {
            "revision": output_of("git", "describe", "--always", "--dirty").strip(),
            "baseline": None if asked.no_baseline else asked.baseline,
            "rounds": asked.rounds,
            "seconds": asked.seconds,
            "tasks": asked.tasks,
            "cores": os.cpu_count(),
            "versions": peer_versions(),
            "is_partial": asked.alone,
        }
    )


def take(measurement: Measurement, record: Record) -> None:
    began_at, outcome = time.monotonic(), "done"
    try:
        record.add(measurement.table, measurement.column, measurement.run())
    except (NotMeasured, RuntimeError) as error:  # A cluster that fails raises RuntimeError.
        record.problems[measurement.name] = str(error)
        outcome = "FAILED"
    seconds = time.monotonic() - began_at
    record.durations.append((measurement.name, seconds))
    print(f"{measurement.name}: {outcome} after {seconds:.1f} s", file=sys.stderr)


def measure(asked: argparse.Namespace) -> Record:
    deadline = time.monotonic() + 60 * asked.minutes
    record, path = new_record(asked), Path("build", time.strftime("peers-%Y%m%d-%H%M%S.json"))
    print(f"The figures are saved in {path}; --from prints them again.", file=sys.stderr)
    with tempfile.TemporaryDirectory() as directory:
        pythons = {CURRENT: sys.executable}
        if not asked.no_baseline:
            try:
                pythons[BASELINE] = baseline.install(asked.baseline, Path(directory))
            except NotMeasured as error:
                sys.exit(f"cannot install {asked.baseline}; --no-baseline skips it: {error}")
        for each in Plan(pythons, asked.rounds, asked.seconds, asked.tasks):
            is_peer = each.column not in pythons
            if each.table not in (asked.table or TABLES) or (asked.alone and is_peer):
                continue
            if time.monotonic() < deadline:
                take(each, record)
            else:
                record.problems.setdefault(each.name, f"--minutes {asked.minutes:g} had passed")
            record.save(path)
    return record


def main() -> None:
    asked = parse_arguments()
    raise_keyboard_interrupts()  # The servers are then stopped on SIGTERM too.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # Every process would compile its modules.
    record = Record.load(asked.source) if asked.source else measure(asked)
    tables = page_tables(record)
    print(*tables.values(), targets_table(record), sep="\n")
    for name, reason in record.problems.items():
        print(f"Not measured in every round: {name} ({reason}).")
    if not record.settings["is_partial"]:
        PAGE.write_text(with_tables(PAGE.read_text(), tables))


if __name__ == "__main__":
    main()
