"""Run the integration tests of kombu's and Celery's source packages, on raftq and on Redis.

Fails if a test fails on raftq that passes on Redis. Reports and logs stay in build/upstream.
A run on raftq alone is compared with the last run on Redis of the same version, if there is one.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path
from xml.etree import ElementTree

from tests.peers import servers

from raftq.local_cluster import LocalCluster

HERE = Path(__file__).parent.resolve()
DIRECTORY = Path("build/upstream").resolve()
SUITES = {
    "kombu": [HERE / "kombu_cases.py"],
    # The excluded file tests the Azure backend.
    "celery": ["t/integration", "--ignore=t/integration/test_backend.py"],
}
QUICK = (
    "kombu_cases and not fail and not live "
    "or test_scheduled or test_ping or test_basic_task or test_expired "
    "or test_complex_chain or test_nested_group_group or test_add_to_chord "
    "or test_chord_in_chords_with_chains or to_chord_from_simple or reject_with_requeue"
)


def source(package):
    """Return the directory with the source of the installed version, downloading it if
    necessary."""
    directory = DIRECTORY / f"{package}-{version(package)}"
    if not directory.exists():
        fetch = ["download", "-qq", "--no-deps", "--no-binary", package, "-d", DIRECTORY]
        subprocess.run(
            [sys.executable, "-m", "pip", *fetch, f"{package}=={version(package)}"], check=True
        )
        subprocess.run(
            ["tar", "-xzf", f"{directory}.tar.gz", "--no-same-owner", "-C", DIRECTORY], check=True
        )
    return directory


def report_path(package, broker):
    return DIRECTORY / f"{package}-{version(package)}-{broker}.xml"


def run(package, broker, chosen):
    directory, report = source(package), report_path(package, broker)
    report.unlink(missing_ok=True)
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:
        # Celery's test tasks record their calls in Redis, regardless of the broker.
        url = backend = redis = stack.enter_context(servers.redis(Path(scratch, "redis")))
        if broker == "raftq":
            nodes = stack.enter_context(LocalCluster(Path(scratch, "nodes")))
            url = "raftq://" + ",".join(node.native for node in nodes.nodes)
            backend = f"redislike+{url}"
        environment = os.environ | {
            "TEST_BROKER": url,
            "TEST_BACKEND": backend,
            "REDIS_HOST": "127.0.0.1",
            "REDIS_PORT": redis.rpartition(":")[2],
            "PYTHONPATH": str(HERE),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        command = [sys.executable, "-m", "pytest", "-v", "-k", chosen, f"--junitxml={report}"]
        settings = "pyproject.toml" if (directory / "pyproject.toml").exists() else "setup.cfg"
        command += ["-c", settings, "-o", "python_classes=test_*", "--timeout=300"]
        command += ["-p", "like_redis"] if package == "celery" else ["--noconftest"]
        with report.with_suffix(".log").open("w") as log:
            subprocess.run(
                command + SUITES[package], cwd=directory, env=environment, stdout=log, stderr=log
            )


def outcomes(package, broker):
    """Return the outcome of each test of the last run. An expected failure counts as skipped."""
    found = {}
    for case in ElementTree.parse(report_path(package, broker)).iter("testcase"):
        tags = {each.tag for each in case}
        outcome = "skipped" if "skipped" in tags else "passed"
        name = f"{case.get('classname')}.{case.get('name')}"
        found[name] = "failed" if tags & {"failure", "error"} else outcome
    return found


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--on", nargs="+", choices=["redis", "raftq"], default=["redis", "raftq"])
    parser.add_argument("-k", default="", help="which tests, as pytest takes it")
    parser.add_argument("--quick", dest="k", action="store_const", const=QUICK)
    asked = parser.parse_args()
    is_worse = False
    for package in SUITES:
        found = {"redis": {}, "raftq": {}}
        for broker in asked.on:
            run(package, broker, asked.k)
            found[broker] = outcomes(package, broker)
            print(f"{package} on {broker}:", dict(Counter(found[broker].values())), flush=True)
            is_worse |= "passed" not in found[broker].values()
        if "redis" not in asked.on and report_path(package, "redis").exists():
            earlier = outcomes(package, "redis")
            found["redis"] = {x: earlier[x] for x in earlier if not asked.k or x in found["raftq"]}
        for name in found["redis"] | found["raftq"] if "raftq" in asked.on else ():
            ours, theirs = found["raftq"].get(name, "failed"), found["redis"].get(name, "passed")
            if ours != "passed" == theirs:
                print(f"  {ours} on raftq: {name}")
                is_worse |= ours == "failed"
    sys.exit(is_worse)


main()
