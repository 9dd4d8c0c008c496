"""`make bench-peers`: compares raftq with its peers and updates docs/benchmarks.md.

It also compares raftq with the floor and with other revisions, and prints which targets are met.
"""

import argparse
import os
import sys
import tempfile
import time
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

from tests.generators.performance import publish_peers
from tests.peers import baseline
from tests.peers.plan import TABLES, TARGET_TABLES, Measurement, Plan
from tests.peers.processes import NotMeasured, find_program, output_of
from tests.peers.record import BASELINE, CURRENT, STEPS_BASELINE, Record
from tests.peers.tables import page_tables
from tests.peers.targets import targets_table

from raftq.client import RaftqError
from raftq.local_cluster import raise_keyboard_interrupts
from raftq.selftest.bench.machine import describe_machine


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter
    )
    add = parser.add_argument
    add("--rounds", type=int, default=3, help="how often the measurements are repeated")
    add("--seconds", type=float, default=1.0, help="the duration of a timed loop")
    add("--minutes", type=float, default=30, help="start no measurement after this time")
    add("--baseline", default="1a067a8b", metavar="REVISION", help="the revision to compare with")
    add("--no-baseline", action="store_true", help="skip the other revisions")
    add("--alone", action="store_true", help="skip the peers, and do not update the page")
    add("--table", choices=TABLES, action="append", help="measure only this; may be repeated")
    add(
        "--targets",
        dest="table",
        action="store_const",
        const=list(TARGET_TABLES),
        help="measure only what the targets need",
    )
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
    machine = describe_machine(Path(tempfile.gettempdir()))  # The servers keep their data there.
    return Record(
        {
            "revision": output_of("git", "describe", "--always", "--dirty").strip(),
            "baseline": None if asked.no_baseline else asked.baseline,
            "rounds": asked.rounds,
            "seconds": asked.seconds,
            "machine": {**machine, "versions": peer_versions()},
            "is_partial": asked.alone,
        }
    )


def take(measurement: Measurement, record: Record) -> None:
    began_at, outcome = time.monotonic(), "done"
    try:
        record.add(measurement.table, measurement.column, measurement.run())
    except (NotMeasured, RaftqError, OSError, RuntimeError) as error:
        record.problems[measurement.name] = str(error)
        outcome = "FAILED"
    seconds = time.monotonic() - began_at
    record.durations.append((measurement.name, seconds))
    print(f"{measurement.name}: {outcome} after {seconds:.1f} s", file=sys.stderr)


def is_selected(measurement: Measurement, asked: argparse.Namespace) -> bool:
    if asked.alone and measurement.is_peer:
        return False
    if asked.no_baseline and measurement.column in (BASELINE, STEPS_BASELINE):
        return False
    return measurement.table in (asked.table or TABLES)


def measure(asked: argparse.Namespace) -> Record:
    deadline = time.monotonic() + 60 * asked.minutes
    record, path = new_record(asked), Path("build", time.strftime("peers-%Y%m%d-%H%M%S.json"))
    print(f"The figures are saved in {path}; --from prints them again.", file=sys.stderr)
    with tempfile.TemporaryDirectory() as directory:
        pythons = {CURRENT: sys.executable}
        plan = Plan(pythons, asked.rounds, asked.seconds)
        selected = [measurement for measurement in plan if is_selected(measurement, asked)]
        for column, revision in {BASELINE: asked.baseline, STEPS_BASELINE: STEPS_BASELINE}.items():
            if any(measurement.column == column for measurement in selected):
                try:
                    pythons[column] = baseline.install(revision, Path(directory, column))
                except NotMeasured as error:
                    sys.exit(f"cannot install {revision}; --no-baseline skips it: {error}")
        for measurement in selected:
            if time.monotonic() < deadline:
                take(measurement, record)
            else:
                reason = f"--minutes {asked.minutes:g} had passed"
                record.problems.setdefault(measurement.name, reason)
            record.save(path)
    return record


def main() -> None:
    asked = parse_arguments()
    raise_keyboard_interrupts()  # The servers are then stopped on SIGTERM too.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # Every process would compile its modules.
    record = Record.load(asked.source) if asked.source else measure(asked)
    print(*(text for name, text in page_tables(record).items() if name in record.figures), sep="\n")
    if record.figures.keys() & TARGET_TABLES:
        print(targets_table(record))
    for name, reason in record.problems.items():
        print(f"Not measured in every round: {name} ({reason}).")
    if not record.settings["is_partial"]:
        publish_peers(record)
    sys.exit(1 if record.problems else 0)


if __name__ == "__main__":
    main()
