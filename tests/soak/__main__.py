"""Runs an application with every feature on two secured groups under faults, and checks it."""

import argparse
import os
import random
import shutil
import sys
import time
from collections import Counter
from pathlib import Path

from tests.soak import ledger, picture, promises, resources, shop, vault
from tests.soak.events import EventRecorder
from tests.soak.faults import Faults
from tests.soak.installation import Installation, Stalled, wait_until

from raftq import RaftqError
from raftq.local_cluster import raise_keyboard_interrupts

_CALM_SECONDS = 6
"""The longest pause between two faults, after each has occurred once."""
_SHOWN_MAX = 5
"""Violations of one promise that are printed."""


def _parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.soak", description=__doc__)
    parser.add_argument(
        "--minutes",
        type=float,
        default=45,
        help="How long faults are injected. A run lasts at least until each has occurred once.",
    )
    parser.add_argument(
        "--faults",
        nargs="+",
        choices=Faults.names(),
        default=Faults.names(),
        help="The faults to inject. All by default.",
    )
    parser.add_argument("--seed", type=int, help="Random seed of the faults.")
    parser.add_argument(
        "--out",
        type=Path,
        default=Path("build/soak"),
        help="The directory for the picture, the ledger, the logs and the data.",
    )
    arguments = parser.parse_args()
    out = arguments.out
    if out.exists() and not (out / "ledger.jsonl").exists() and any(out.iterdir()):
        parser.error(f"{out} is not empty, and holds no earlier run that could be replaced")
    return arguments


def _inject_faults(installation, faults, names, seconds, generator):
    deadline = time.monotonic() + seconds
    is_first_round = True
    while is_first_round or time.monotonic() < deadline:
        for name in generator.sample(names, len(names)):
            if not is_first_round:
                if time.monotonic() >= deadline:
                    return
                time.sleep(generator.uniform(0, _CALM_SECONDS))
            print(time.strftime("%H:%M:%S"), name, flush=True)
            ledger.note("fault", name=name)
            getattr(faults, name)()
            for owner, process in (installation.nodes | installation.programs).items():
                if not process.is_running:
                    raise Stalled(f"{owner} has exited; see {process.log}")
        is_first_round = False


def _finish_work(installation, recorder):
    """Let the stories end, and wait until no task is left."""
    programs, client = installation.programs, installation.client
    ledger.expect("clean-stop", programs["producer"].stop(), 0)
    client.pause_schedule("check_inbox")
    wait_until(lambda: not recorder.unfinished, "every task has finished")
    recorder.stop()
    for name, program in programs.items():
        if program.is_running:
            ledger.expect("clean-stop", (name, program.stop()), (name, 0))
    for number, entry in installation.query("SELECT * FROM entries"):
        ledger.note("entry", number=number, entry=entry)


def _kill_every_node(installation, archived):
    """Check that the groups come back from their disks, with equal states."""
    for group in installation.groups:
        group.kill_all()
    installation.start_nodes()
    for task in archived:
        status = wait_until(lambda task=task: installation.client.task(task.id), "a task is read")
        ledger.expect("no-task-is-lost", status.state, "ready")
    for group in installation.groups:
        wait_until(
            lambda group=group: len({(x.view() or {}).get("state_hash") for x in group.nodes}) == 1,
            f"the nodes of group {group.number} have the same state",
        )


def _check_logs(installation):
    secrets = [shop.PASSWORD, *installation.tokens.values()]
    for name, owner in (installation.nodes | installation.programs).items():
        text = owner.log.read_text(errors="replace") if owner.log.exists() else ""
        if any(secret in text for secret in secrets):
            ledger.violated("secrets", f"{owner.log} shows a password or a token")
        if name in installation.nodes and "Traceback" in text:
            ledger.violated("no-internal-errors", f"{owner.log} has a traceback")


def _check_encryption(installation):
    """Search everything that the nodes and the vault's store have written."""
    offloaded = installation.directory / vault.OFFLOADED
    directories = [offloaded, *(group.directory for group in installation.groups)]
    has_plain_text = False
    for path in (path for each in directories for path in each.rglob("*") if path.is_file()):
        content = path.read_bytes()
        has_plain_text |= shop.GREETING.encode() in content
        if vault.PERSONAL.encode() in content:
            ledger.violated("encryption", f"{path} contains personal data")
    if not (has_plain_text and any(path.is_file() for path in offloaded.rglob("*"))):
        ledger.violated("encryption", "the search found no plain argument, or no offloaded value")


def _soak(installation, names, seconds, generator):
    """Run the application under faults, and return the samples of its resources."""
    sampler = resources.Sampler(installation.nodes | installation.programs)
    recorder = None
    try:
        installation.start_groups()
        recorder = EventRecorder(installation.new_client())
        installation.start_programs()
        # An extra group takes no tasks until a worker has copied the queues from the home group.
        for group in installation.groups:
            recorder.wait_for_progress(group.number)
        faults = Faults(installation, recorder, generator)
        with sampler:
            _inject_faults(installation, faults, names, seconds, generator)
        _finish_work(installation, recorder)
        _kill_every_node(installation, faults.archived)
    except (Stalled, RaftqError) as error:
        ledger.violated("recovery", f"{type(error).__name__}: {error}")
    finally:
        if recorder:
            recorder.stop()
        installation.kill()
    _check_logs(installation)
    _check_encryption(installation)
    return sampler.samples


def _report(notes, trends):
    """Print the figures and the violations, and return whether the run has passed."""
    found = promises.violations(notes)
    found += [("no-growth", f"{x.series}: {x.medians}") for x in trends if x.keeps_growing]
    stories = Counter(each.name for each in notes["story"])
    found += [
        ("stories-end", f"{each.name} never ended")
        for each in notes["planned"]
        if not stories[each.name]
    ]
    tasks = len({each.task for each in notes["event"]})
    print(f"\n{tasks:,} tasks, {stories.total():,} stories of {len(stories)} kinds, ", end="")
    print(f"{len(notes['started']):,} attempts of the App, {len(notes['fault'])} faults")
    if not trends:
        print("The run was too short to check growth.")
    for resource in resources.NOISE if trends else ():
        checked = [each for each in trends if each.series.resource == resource]
        series, medians = max(checked, key=lambda each: each.medians[2] - each.medians[0])
        course = ", ".join(f"{value:.1f}" for value in medians)
        print(f"{resource}: {len(checked)} checked; the largest rise is {series.name}: {course}")
    counts = Counter()
    for promise, text in found:
        counts[promise] += 1
        if counts[promise] <= _SHOWN_MAX:
            print(f"VIOLATED {promise}: {text}")
    print(f"failed: {dict(counts)}" if found else "passed")
    return not found


def main():
    arguments = _parse_arguments()
    seed = random.randrange(10**6) if arguments.seed is None else arguments.seed
    directory = arguments.out.resolve()
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    os.environ[ledger.PATH_VARIABLE] = str(directory / "ledger.jsonl")
    ledger.note("run", seed=seed)
    print(f"seed {seed}; the picture, the ledger and the logs are written to {directory}")
    raise_keyboard_interrupts()
    samples = _soak(
        Installation(directory), arguments.faults, 60 * arguments.minutes, random.Random(seed)
    )
    if samples:
        picture.draw(directory / "resources.png", samples, f"Soak run with seed {seed}")
    return _report(ledger.read(directory / "ledger.jsonl"), resources.trends(samples))


if __name__ == "__main__":
    sys.exit(0 if main() else 1)
