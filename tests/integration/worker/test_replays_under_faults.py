"""Generated durable tasks match the reference interpreter on real nodes and workers."""

import pytest
from tests.support.compatibility.released import THIRD_COMMIT, unpack
from tests.support.oracle import real_nodes, real_repairs, strategies
from tests.support.oracle.payrolls import Payroll


def test_programs_survive_killed_leaders_and_killed_terminated_and_stopped_workers(tmp_path):
    report = real_nodes.run(strategies.sample("current", 0, 24), tmp_path, seed=0)
    for violation in report.violations:
        raise violation
    assert report.programs == 24
    assert len(report.disruptions) == 4


@pytest.mark.slow
def test_programs_survive_an_upgrade_of_workers_and_nodes(tmp_path):
    release = unpack(THIRD_COMMIT)
    report = real_nodes.run(strategies.sample("compatible", 0, 24), tmp_path, 0, release)
    for violation in report.violations:
        raise violation
    assert report.programs == 24
    assert report.disruptions == {"terminate_worker": 2, "upgrade_node": 3}


def test_dead_payrolls_are_repaired_while_leaders_and_workers_fail(tmp_path):
    outcomes, _ = real_repairs.run(map(Payroll.generate, range(12)), tmp_path, seed=0)
    assert outcomes.total() == 12 and outcomes["repaired"] and not outcomes["failed"]
