"""Programs of both releases and of the present version work together in any mix."""

import json
import os
import subprocess
import sys
import venv
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import pytest
from tests.support.compatibility.released import COMMIT, SECOND_COMMIT, UpgradableNode, unpack
from tests.support.fork_server import Program

from raftq.local_cluster import LocalCluster

PROGRAMS = Path(__file__).parents[2] / "support" / "compatibility" / "released_programs"
CLI = "from raftq.cli.main import main; main()"
FIRST, SECOND, PRESENT = VERSIONS = (COMMIT, SECOND_COMMIT, "present")


class Versions:
    """Runs Python programs with each version of raftq."""

    def __init__(self, directory):
        self.releases = {each: unpack(each) for each in (FIRST, SECOND)}
        # A worker starts further processes, which must not find the present version either.
        venv.create(directory / "empty", symlinks=True)
        self._python = directory / "empty" / "bin" / "python"

    def start(self, version, *arguments, **environment):
        release = self.releases.get(version)
        variables = {**os.environ, **environment, **(release.environment if release else {})}
        python = [sys.executable]
        if release:
            python = [self._python] if "worker" in arguments else [sys.executable, "-S"]
        return Program(
            [*python, *arguments],
            cwd=PROGRAMS,
            env=variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def run(self, version, program, given, **environment):
        with self.start(version, program, **environment) as process:
            try:
                printed, _ = process.communicate(json.dumps(given), timeout=90)
            finally:
                process.kill()
        return json.loads(printed)

    def table(self, version, stored_by=None, **options):
        foreign = {name: each["stored"] for name, each in (stored_by or {}).items()}
        return self.run(version, "value_table.py", {"foreign": foreign, "options": options})


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    return Versions(tmp_path_factory.mktemp("releases"))


@pytest.fixture(scope="module")
def present(versions):
    return versions.table(PRESENT)


@pytest.fixture(scope="module")
def first(versions, present):
    return versions.table(FIRST, stored_by=present)


@pytest.fixture(scope="module")
def second(versions, present):
    return versions.table(SECOND, stored_by=present)


def column(table, field, without=(), only=""):
    """Return the cases in which a field is no error; `without` and `only` name groups of cases."""
    found = {
        name: each[field]
        for name, each in table.items()
        if each[field] is not None and name.startswith(only) and not name.startswith(without)
    }
    assert found
    return found


def assert_same(expected, table, field):
    different = {
        name: (value, table[name][field])
        for name, value in expected.items()
        if table[name][field] != value
    }
    assert not different


def test_arguments_that_a_release_accepted_arrive_as_they_did(first, second, present):
    assert_same(column(first, "argument", without="lossy/"), present, "argument")
    assert_same(column(second, "argument", without="lossy/"), present, "argument")


def test_arguments_that_lose_data_are_rejected(first, present):
    assert_same(dict.fromkeys(column(first, "argument", only="lossy/")), present, "argument")


def test_the_first_release_reads_new_results_as_it_read_its_own(first):
    assert_same(column(first, "result"), first, "foreign")


def test_the_second_release_reads_every_new_result_that_it_could_store(first, second):
    plain = {name: first[name]["result"] for name in column(second, "result")}
    assert_same({name: each for name, each in plain.items() if each}, second, "foreign")


def test_results_have_the_types_that_they_had_in_the_second_release(second, present):
    expected = column(second, "result", without="unhinted/")
    # The second release turned the UUID in a bare `frozenset` into a string.
    expected["typed/frozenset/own type"] = present["typed/frozenset/own type"]["given"]
    assert_same(expected, present, "result")


def test_results_that_only_the_first_release_accepted_are_stored_again(first, second, present):
    rejected = column(first, "result").keys() - column(second, "result").keys()
    assert len(rejected) > 50
    assert rejected <= column(present, "result").keys()


def test_results_of_the_second_release_stay_readable(versions, second):
    assert_same(column(second, "result"), versions.table(PRESENT, stored_by=second), "foreign")


def test_tagged_results_keep_every_type_for_the_second_release(versions, second):
    tagged = versions.table(PRESENT, tag_results=True)
    assert_same(column(second, "result"), tagged, "result")
    assert_same(column(second, "result"), versions.table(SECOND, stored_by=tagged), "foreign")


@pytest.mark.parametrize("field", ["argument", "result"])
def test_standard_types_arrive_as_they_were_given(present, field):
    assert_same(column(present, "given", only="standard/"), present, field)


PLAIN_INVOICE = (
    "{'id': '00000000-0000-0000-0000-000000000005', 'price': '1.50', 'size': [640, 480]}"
)
TYPED_INVOICE = (
    "{'id': UUID('00000000-0000-0000-0000-000000000005'), 'price': Decimal('1.50'), "
    "'size': (640, 480)}"
)


def expected_outcomes(producer, worker):
    """Return the outcomes of `shop.produce`, without those that fail between two releases."""
    is_typed = (worker, producer) in {(SECOND, SECOND), (SECOND, PRESENT), (PRESENT, PRESENT)}
    outcomes = {"double": "Decimal('3.00')", "price": "Decimal('1.50')"}
    if (worker, producer) != (SECOND, FIRST):
        outcomes["invoice"] = TYPED_INVOICE if is_typed else PLAIN_INVOICE
    if worker != SECOND:
        outcomes["count"] = "{'2027-01-01': 1}"
    return outcomes


@pytest.mark.parametrize("node", VERSIONS)
def test_producers_and_workers_of_all_versions_work_together(versions, node, tmp_path):
    cluster = LocalCluster(tmp_path, 1)
    if node != PRESENT:
        cluster.nodes = [UpgradableNode(cluster, 1, versions.releases[node])]
    # The first release cannot read what the second one stores, so that chain is left out.
    pairs = [each for each in product(VERSIONS, repeat=2) if each != (SECOND, FIRST)]
    with cluster, ExitStack() as workers:
        address = {"RAFTQ_ADDRESSES": cluster.addresses}
        for version in VERSIONS:
            command = ("-c", CLI, "worker", "shop:app", "--queue", version)
            worker = workers.enter_context(versions.start(version, *command, **address))
            workers.callback(worker.terminate)
        for producer in VERSIONS:
            found = versions.run(producer, "shop.py", pairs, **address)
            for pair in pairs:
                expected, outcomes = expected_outcomes(producer, pair[0]), found[" ".join(pair)]
                assert {name: outcomes[name] for name in expected} == expected, (producer, pair)
