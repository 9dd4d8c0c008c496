"""Each mutation is caught in the scenario that is listed here.

The pinned seed only saves time. A change in production code can alter what a seed does, so the test
then searches other seeds, and reports the new one in a warning.
"""

import os
import subprocess
import sys
import warnings
from dataclasses import replace

import pytest
from tests.support.examples import marked
from tests.support.faults.mutated import NAME_VARIABLE

from raftq.selftest.simulation import runner
from raftq.selftest.simulation.mutations import MUTATIONS, UNSEEN, mutated
from raftq.selftest.simulation.runner import Report, RunSpec, passes_unmutated, reveals_mutation
from raftq.storage.record_chain import IncomingChain

SEEDS: dict[str, tuple[str, int, int]] = {
    "one-folder": ("twins", 3, 0),
    "replaced-directories": ("replaced-on-probation", 3, 0),
    "dismissal": ("readded", 5, 0),
    "hung-disk": ("hung-disk", 3, 0),
    "silent-link": ("dead-follower-links", 3, 0),
    "own-writes": ("dead-links", 3, 0),
    "partial-frames": ("low-bandwidth", 3, 0),
    "receiving": ("low-bandwidth", 3, 0),
    "install-keepalive": ("long-install", 3, 11),
    "silence-limit": ("brief-pauses", 3, 0),
    "owed-reply": ("dead-clients", 3, 0),
    "begin-to-lead": ("unable", 3, 0),
    "append-filter": ("crashes", 3, 0),
    "append-hint": ("wrong-tail", 3, 0),
    "commit-clamp": ("wrong-tail", 3, 0),
    "ack-term": ("stale-acks", 5, 0),
    "follower-gate": ("blackout", 3, 0),
    "leader-gate": ("blackout", 3, 0),
    "snapshot-commit": ("divergence", 3, 0),
    "snapshot-pause": ("lagging", 3, 11),
    "snapshot-once": ("rebuild", 3, 1),
    "batch-size": ("calm", 3, 0),
    "connection-epoch": ("stale-link", 5, 3),
    "pre-vote": ("rejoin", 3, 0),
    "stickiness": ("rejoin", 3, 2),
    "term-note": ("left-behind", 3, 0),
    "step-down": ("deposed", 3, 0),
    "read-barrier": ("deposed", 3, 1),
    "read-round": ("deposed", 3, 0),
    "read-own-term": ("takeovers", 3, 0),
    "transfer-tag": ("transfer", 3, 0),
    "lease-step-cap": ("short-freezes", 3, 0),
    "grace-period": ("steady", 3, 0),
    "cluster-time": ("clock-steps", 3, 1),
    "expected-step": ("corrected-clocks", 3, 4),
    "clock-jump": ("time-server", 3, 0),
    "clock-quorum": ("unheard", 3, 0),
    "clock-round-trip": ("slow-links", 3, 0),
    "carried-time": ("two-clocks", 3, 13),
    "lease-backlog": ("silence", 3, 2),
    "first-answers": ("flapping", 3, 8),
    "retry-memory": ("large-results", 3, 0),
    "wall-clock-max": ("clock-steps", 3, 3),
    "journal-sync": ("blackout", 3, 0),
    "journal-folder-sync": ("power-loss", 3, 0),
    "vote-sync": ("usurpers", 3, 0),
    "vote-folder-sync": ("blackout", 3, 1),
    "snapshot-sync": ("lagging-power", 3, 0),
    "snapshot-received-sync": ("received-power", 3, 0),
    "snapshot-folder-sync": ("lagging-power", 3, 0),
    "vote-file": ("crashes", 3, 0),
    "vote-space": ("full-disk", 3, 0),
    "unstored-term": ("failed-vote", 3, 0),
    "stopped-leader": ("failed-vote", 3, 0),
    "page-cache": ("lost-pages", 3, 7),
    "missing-snapshot": ("missing-files", 3, 1),
    "missing-journal": ("missing-files", 3, 2),
    "journal-reserve": ("no-room", 3, 1),
    "received-failure": ("received-error", 3, 3),
    "log-reconcile": ("mixed", 3, 0),
    "sync-failure": ("failed-sync", 3, 0),
    "snapshot-cancel": ("slow-snapshots", 3, 0),
    "snapshot-before-cut": ("lagging", 3, 0),
    "snapshot-damage": ("bit-rot", 3, 0),
    "payload-checksums": ("rot-in-use", 3, 1),
    "payload-change-over": ("backlog", 3, 0),
    "payload-boundary": ("backlog", 3, 0),
    "checksums": ("bit-rot", 3, 1),
    "torn-end": ("rot-in-majority", 3, 0),
    "lost-leadership": ("no-majority", 3, 3),
    "commit-timeout": ("no-majority", 3, 0),
    "lost-link": ("one-door", 3, 0),
    "client-outcome": ("no-majority", 3, 0),
    "late-callers": ("takeovers", 3, 1),
    "client-ids": ("crashes", 3, 0),
    "enqueue-once": ("crashes", 3, 0),
    "lease-once": ("crashes", 3, 1),
    "fencing": ("freezes", 3, 3),
    "apply-shell": ("calm", 3, 2),
    "whole-dump": ("lagging", 3, 0),
    "determinism": ("calm", 3, 0),
    "members-one-at-a-time": ("hasty", 5, 1),
    "learners-count": ("learners-word", 3, 0),
    "list-in-log": ("membership", 3, 4),
    "probation": ("forgetful", 3, 0),
    "farewell": ("membership", 3, 1),
    "snapshot-members": ("membership", 3, 0),
    "order-key": ("task-model", 3, 0),
    "limit-key": ("task-model", 3, 1),
    "tenant-limit": ("tenants", 3, 0),
    "limit-rate": ("tenants", 3, 0),
    "limit-name": ("tenants", 3, 0),
    "limit-opt-out": ("tenants", 3, 0),
    "limit-override": ("tenants", 3, 0),
    "limit-timer": ("tenants", 3, 0),
    "limit-delegate": ("tenants", 3, 0),
    "parents-gate": ("task-model", 3, 0),
    "confirm-gate": ("task-model", 3, 0),
    "short-turns": ("heavy", 3, 0),
    "event-resume": ("events", 3, 0),
    "tick-match": ("schedules", 3, 0),
    "bindings-dump": ("topics", 3, 1),
    "values-dump": ("topics", 3, 1),
    "copy-payload": ("topics", 3, 1),
    "queue-use": ("topics", 3, 1),
    "hash-comparison": ("diverged-state", 3, 0),
    "divergence-marker": ("diverged-state", 3, 0),
    "dispute-suspension": ("disputed-state", 3, 0),
    "state-generations": ("resolved-dispute", 3, 0),
    "rebuild-keeps-log": ("resolved-dispute", 3, 0),
    "disputed-snapshot": ("disputed-state", 3, 0),
    "used-keys": ("exhausted-limits", 3, 1),
    "unnumbered-names": ("exhausted-limits", 3, 1),
    "queue-workers": ("topics", 3, 1),
    "queue-workers-unknown": ("topics", 3, 1),
    "prefetch-task": ("prefetch", 3, 1),
    "prefetch-queue": ("prefetch", 3, 1),
    "crash-isolation": ("prefetch", 3, 0),
    "resume": ("resuming", 3, 1),
    "resume-join": ("resuming", 3, 1),
    "resume-released": ("resuming", 3, 1),
    "resume-cancelled": ("resuming", 3, 1),
    "step-once": ("durable-steps", 3, 1),
    "step-children": ("durable-steps", 3, 1),
    "step-fencing": ("durable-steps", 3, 2),
    "steps-dump": ("durable-steps", 3, 1),
    "steps-routing": ("durable-steps", 3, 1),
    "failures-routing": ("durable-steps", 3, 1),
    "failures-lost": ("durable-steps", 3, 1),
    "join-fixed": ("durable-steps", 3, 1),
    "early-signal": ("durable-steps", 3, 1),
    "wait-once": ("durable-steps", 3, 1),
    "debounce-max": ("debounce", 3, 1),
    "debounce-running": ("debounce", 3, 1),
    "debounce-retry": ("debounce", 3, 6),
    "debounce-overlap": ("debounce", 3, 1),
    "batch-outcomes": ("batches", 3, 1),
    "batch-split": ("batches", 3, 1),
    "feed-fencing": ("feeds", 3, 1),
    "feed-once": ("feeds", 3, 1),
    "feed-history": ("feeds", 3, 1),
    "feeds-dump": ("feeds", 3, 0),
    "round-signals": ("rounds", 3, 1),
    "round-payload": ("rounds", 3, 1),
    "signal-once": ("rounds", 3, 1),
    "start-once": ("rounds", 3, 1),
    "signal-keys": ("open-waits", 3, 1),
    "losing-timers": ("open-waits", 3, 1),
    "cancel-order": ("graceful-cancel", 3, 1),
    "cancel-deadline": ("graceful-cancel", 3, 1),
    "chosen-lease": ("held-backlog", 3, 1),
    "working-room": ("full-memory", 3, 0),
    "spill": ("full-memory", 3, 0),
    "early-release": ("full-memory", 3, 0),
    "result-lookup": ("full-memory", 3, 0),
    "recall": ("recalls", 3, 1),
    "recall-retention": ("recalls", 3, 1),
    "recall-erased": ("recalls", 3, 1),
    "released-results": ("recalls", 3, 1),
    "tick-chain": ("schedules", 3, 1),
    "schedules-dump": ("schedules", 3, 0),
    "replay-index": ("schedules", 3, 2),
    "read-only-queries": ("backlog", 3, 0),
    "group-of-id": ("group-answers", 3, 0),
    "group-after-unknown": ("group-answers", 3, 0),
    "group-keys": ("group-hosts", 3, 0),
    "group-turns": ("group-hosts", 3, 0),
    "group-slots": ("group-hosts", 3, 0),
    "group-lease-timeout": ("group-outage", 3, 0),
    "group-avoidance": ("home-outage", 3, 0),
    "group-isolation": ("group-suspect", 3, 1),
    "group-pause": ("group-settings", 3, 1),
    "group-revision": ("group-settings", 3, 2),
    "group-joining": ("group-joins", 3, 0),
    "group-retire-empty": ("group-retires", 3, 9),
    "group-retire-closed": ("group-retires", 3, 0),
    "group-early-pause": ("group-new-queue", 3, 0),
    "group-early-follow-up": ("group-new-queue", 3, 0),
    "group-tokens": ("group-hosts", 3, 0),
    "group-resume": ("group-work-hosts", 3, 0),
    "group-join": ("group-work-hosts", 3, 0),
    "group-step-once": ("group-work-hosts", 3, 0),
    "group-spawn": ("group-work-hosts", 3, 0),
    "group-signal": ("group-work-hosts", 3, 0),
    "group-step-routing": ("group-work-hosts", 3, 0),
    "group-batch-outcomes": ("group-work-hosts", 3, 0),
    "group-batch-split": ("group-work-hosts", 3, 0),
}
SAMPLE = (
    *("journal-sync", "vote-sync", "commit-clamp", "read-barrier", "fencing", "enqueue-once"),
    *("determinism", "order-key", "step-once", "group-keys"),
)
"""CI runs these, which need different checks. `make test-all` runs the others."""

SEARCHED_SEEDS = range(60)

pytestmark = pytest.mark.slow


def assert_caught(pinned):
    report = runner.play(pinned, first_only=True)
    if reveals_mutation(report):
        return
    for job in (replace(pinned, seed=seed) for seed in SEARCHED_SEEDS if seed != pinned.seed):
        if reveals_mutation(runner.play(job, first_only=True)) and passes_unmutated(job):
            warnings.warn(f"stale seed: pin {job.mutation} to {job.seed} in SEEDS", stacklevel=1)
            return
    pytest.fail(
        f"no seed in {SEARCHED_SEEDS} reveals that {MUTATIONS[pinned.mutation].summary}. "
        f"The pinned run reported {report.stale_patches + report.violations}. "
        f"`raftq sim --mutate {pinned.mutation}` searches more seeds and scenarios."
    )


@pytest.mark.timeout(900)  # A search may need every seed.
@pytest.mark.filterwarnings("default:stale seed")
@pytest.mark.parametrize(
    "mutation", [*SAMPLE, *marked(pytest.mark.extended, sorted(SEEDS.keys() - SAMPLE))]
)
def test_mutation_is_caught(mutation: str) -> None:
    assert_caught(RunSpec(*SEEDS[mutation], mutation))


def search_with_outcome(monkeypatch, with_mutation, without_mutation):
    """Search among runs that are all clean, except that the last seed reports the given fields."""

    def play(job, **_options):
        fields = with_mutation if job.mutation else without_mutation
        return Report(job, 1.0, 1.0, 1, 1, **(fields if job.seed == SEARCHED_SEEDS[-1] else {}))

    monkeypatch.setattr(runner, "play", play)
    assert_caught(RunSpec("freezes", 3, 0, "fencing"))


def test_search_replaces_a_stale_seed(monkeypatch) -> None:
    with pytest.warns(UserWarning, match=str(SEARCHED_SEEDS[-1])):
        search_with_outcome(monkeypatch, {"rules": ["lost"]}, {})


@pytest.mark.parametrize(
    ("with_mutation", "without_mutation"),
    [
        ({}, {}),
        ({"rules": ["lost"]}, {"missed": "no leader"}),
        ({"rules": ["lost"]}, {"rules": ["lost"]}),
        ({"rules": [runner.SCENARIO_FAILED]}, {}),
        ({"rules": ["lost"], "stale_patches": ["nothing called it"]}, {}),
    ],
)
def test_search_fails_unless_the_mutation_causes_a_violation(
    monkeypatch, with_mutation, without_mutation
) -> None:
    with pytest.raises(pytest.fail.Exception):
        search_with_outcome(monkeypatch, with_mutation, without_mutation)


@pytest.mark.parametrize("mutation", MUTATIONS)
def test_mutation_patches_code_that_exists(mutation: str) -> None:
    with mutated(mutation):
        pass  # Entering raises if an attribute has been renamed or removed.


def test_mutation_with_a_stub_notices_a_removed_method(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(IncomingChain, "finish")
    with pytest.raises(AttributeError, match="finish"), mutated("snapshot-stream"):
        pass


def test_every_simulated_mutation_has_a_seed() -> None:
    assert set(SEEDS) == {name for name, known in MUTATIONS.items() if not known.not_shown_because}
    assert not set(SEEDS) & set(UNSEEN)


NOT_IN_RUNS = {name: known for name, known in MUTATIONS.items() if known.not_shown_because}


@pytest.mark.extended
@pytest.mark.parametrize("mutation", NOT_IN_RUNS)
def test_mutation_that_no_simulation_reveals_fails_a_unit_test(mutation: str) -> None:
    command = [sys.executable, "-m", "pytest", "-q", "-p", "tests.support.faults.mutated"]
    run = subprocess.run(
        [*command, NOT_IN_RUNS[mutation].shown_by],
        env={**os.environ, NAME_VARIABLE: mutation},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )
    assert "1 failed" in run.stdout, run.stdout
