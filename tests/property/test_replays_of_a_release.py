"""The replay oracle finds the wrong replays of 8a254926, and agrees with its right ones."""

import pytest
from tests.support.compatibility.released import THIRD_COMMIT, unpack
from tests.support.oracle import on_release, strategies
from tests.support.oracle.programs import (
    FOREVER,
    Concurrent,
    Finally,
    Program,
    Sleep,
    Spawn,
    Step,
    Try,
    Wait,
)
from tests.support.state_machine.samples import sample_of

pytestmark = pytest.mark.slow

WRONG_REPLAYS = {
    "caught failure": Program((Try((Step(FOREVER),), (Step(), Sleep())),)),
    "set order": Program((Spawn(("succeeds",) * 3, is_unordered=True),)),
    "two waits for one signal": Program(
        (Concurrent(((Step(), Sleep(), Wait()), (Wait(), Step()))),), is_async=True
    ),
    "finally at shutdown": Program((Finally((Step(),), (Step(),)),), is_async=True),
}


@pytest.fixture(scope="module")
def release():
    return unpack(THIRD_COMMIT)


def test_the_oracle_finds_the_wrong_replays_of_the_release(release):
    verdicts = on_release.verdicts(release, list(WRONG_REPLAYS.values()), with_faults=True)
    assert dict(zip(WRONG_REPLAYS, (x.broken_rule for x in verdicts), strict=True)) == {
        "caught failure": "wrong outcome",
        "set order": "wrong outcome",
        "two waits for one signal": "replay saw another value",
        "finally at shutdown": "effects out of order",
    }


@pytest.mark.extended
def test_generated_programs_find_wrong_replays_of_the_release(release):
    verdicts = on_release.verdicts(release, strategies.sample("released", 0, 100), False)
    assert 0 < sum(verdict.broken_rule is not None for verdict in verdicts) < len(verdicts)


@pytest.mark.parametrize("count", sample_of([40, 150], [40]))
def test_programs_without_caught_step_failures_keep_their_effects(release, count):
    programs = strategies.sample("compatible", 0, count)
    for program, old in zip(programs, on_release.verdicts(release, programs, False), strict=True):
        assert old.broken_rule is None, program
        assert on_release.verdict(program, with_faults=False) == old, program
