"""The scenarios by name, each with the plan of its run."""

from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from raftq.protocol.fields import Consistency
from raftq.selftest.simulation.environment.goals import Goal
from raftq.selftest.simulation.harness.cluster import (
    Act,
    Result,
    ScenarioAbandoned,
    SimCluster,
    SimPlan,
)
from raftq.selftest.simulation.harness.node import NodeSettings
from raftq.selftest.simulation.scenarios import (
    administration,
    batches,
    catching_up,
    clocks,
    connections,
    debounce,
    disks,
    diverged_state,
    durable_steps,
    exhausted_limits,
    feeds,
    full_memory,
    groups,
    held_backlog,
    leadership,
    lifecycle,
    membership,
    prefetch,
    random_faults,
    recalls,
    resuming,
    schedules,
    stale_acks,
    tenants,
    topics,
    workloads,
)
from raftq.selftest.workload import Load

_BUSY_LOG: Final = NodeSettings(snapshot_entries=60, segment_bytes=6_000, snapshot_seconds=0.08)
_SMALL_LOG: Final = NodeSettings(snapshot_entries=250, segment_bytes=16_000)
_PLAN: Final = SimPlan(settings=_SMALL_LOG)
_READERS: Final = replace(
    _PLAN, load=Load(workers=4, readers=4, levels=(Consistency.LINEARIZABLE,), pause=0.03)
)
_LIGHT: Final = replace(_PLAN, load=Load(producers=9, workers=1, runners=0, readers=0, pause=0.15))
_CLOCKS: Final = replace(_PLAN, load=Load(delay_max=8.0), wall_error_ms=clocks.WALL_ERROR_MS)
_BACKLOG: Final = Load(producers=6, workers=1, runners=0, readers=1, pause=0.03)
_CALM: Final = Load(producers=1, workers=1, runners=0, readers=0)
_COMPACTING: Final = SimPlan(settings=_BUSY_LOG)
_CALM_COMPACTING: Final = replace(_COMPACTING, load=_CALM)
_DURABLE: Final = SimPlan(seconds=5.0, settings=_BUSY_LOG, load=_CALM)
_RESTARTS: Final = SimPlan(
    seconds=3.5,
    settings=replace(_BUSY_LOG, has_history=True),
    load=Load(producers=1, workers=0, runners=0, readers=0, pause=0.2),
)
_NO_LOAD: Final = Load(producers=0, workers=0, runners=0, readers=0)
_IDLE: Final = replace(_PLAN, load=Load(producers=1, workers=0, runners=0, pause=0.5))
_SPARSE: Final = replace(_PLAN, load=Load(producers=1, workers=1, pause=0.3))
_INSTALLING: Final = replace(_SPARSE, settings=replace(_BUSY_LOG, snapshot_entries=100))
"""An install lasts 150 to 270 entries. That makes a snapshot due, but stays below the fourfold
threshold up to which a leader postpones it."""
_SILENCED: Final = replace(
    _SPARSE, wall_error_ms=connections.WALL_ERROR_MS, goals=(Goal.DEAD_CONNECTION,)
)


@dataclass(frozen=True, slots=True)
class Scenario:
    """A fault scenario with its default plan. The runner may override the number of nodes."""

    summary: str
    act: Act
    plan: SimPlan = _PLAN
    nodes_min: int = 3

    def run(self, seed: str, nodes: int, *, first_only: bool = False) -> Result:
        cluster = SimCluster(seed, replace(self.plan, nodes=nodes))
        return cluster.run(self._act_if_large_enough, first_only=first_only)

    async def _act_if_large_enough(self, cluster: SimCluster) -> None:
        if len(cluster.nodes) < self.nodes_min:
            raise ScenarioAbandoned(f"it needs {self.nodes_min} nodes")
        await self.act(cluster)


def _reaching(goal: Goal, plan: SimPlan = _PLAN) -> SimPlan:
    return replace(plan, goals=(*plan.goals, goal))


def _delaying_acks(plan: SimPlan = _PLAN) -> SimPlan:
    load = replace(plan.load, acks_in_background=True)
    return _reaching(Goal.DELAYED_ACK, replace(plan, load=load))


SCENARIOS: Final[dict[str, Scenario | groups.GroupScenario]] = {
    "calm": Scenario("nothing happens", random_faults.calm, replace(_PLAN, seconds=3.0, goals=())),
    "crashes": Scenario(
        "processes are killed in the middle of writes", random_faults.crashes, _delaying_acks()
    ),
    "power-loss": Scenario("a minority loses power", random_faults.power_loss, _delaying_acks()),
    "blackout": Scenario("the whole cluster loses power", random_faults.blackout, _delaying_acks()),
    "partitions": Scenario(
        "the network is cut, connections break and linger",
        random_faults.partitions,
        _delaying_acks(replace(_PLAN, load=Load(keepers=1))),
    ),
    "flapping": Scenario(
        "connections break all the time, with responses in flight",
        random_faults.flapping,
        _delaying_acks(replace(_PLAN, load=Load(workers=1, readers=0, keepers=3))),
    ),
    "dead-links": Scenario(
        "peer and client connections die silently, three times", connections.dead_links, _SILENCED
    ),
    "dead-follower-links": Scenario(
        "the links between followers die silently, then the leader is killed",
        connections.dead_follower_links,
        _SILENCED,
    ),
    "dead-clients": Scenario(
        "a firewall keeps dropping the connections of clients",
        connections.dead_clients,
        _reaching(Goal.DEAD_CONNECTION, _SPARSE),
    ),
    "low-bandwidth": Scenario(
        "a request, a log entry and a snapshot cross slow links",
        connections.low_bandwidth,
        _reaching(Goal.SNAPSHOT_TRANSFER, replace(_SPARSE, seconds=15.0)),
    ),
    "brief-pauses": Scenario(
        "nodes are paused for two seconds, and keep their links", connections.brief_pauses, _SPARSE
    ),
    "long-install": Scenario(
        "a follower takes 12 s to install a snapshot",
        connections.long_install,
        _reaching(Goal.SCRIPTED_FAULT, _INSTALLING),
    ),
    "blocking-install": Scenario(
        "as long-install, and the follower's event loop is blocked",
        partial(connections.long_install, is_blocking=True),
        _reaching(Goal.SCRIPTED_FAULT, _INSTALLING),
    ),
    "bad-disks": Scenario(
        "disks are slow, full or fail, or lose files", random_faults.bad_disks, _delaying_acks()
    ),
    "twins": Scenario(
        "a node is replaced under its id, and the old one comes back", membership.twins
    ),
    "replaced-on-probation": Scenario(
        "a directory is replaced while it is on probation, and returns",
        membership.replaced_on_probation,
        replace(_PLAN, load=_CALM),
    ),
    "readded": Scenario(
        "a removed node is added again, and a follower lags",
        membership.readded,
        nodes_min=5,
    ),
    "transfer": Scenario(
        "a leader hands over",
        membership.transfer,
        replace(_PLAN, load=_CALM, goals=(Goal.SCRIPTED_FAULT,)),
    ),
    "unable": Scenario(
        "an elected node cannot start leading", membership.unable, _reaching(Goal.SCRIPTED_FAULT)
    ),
    "stranger": Scenario("a node of another cluster goes by a member's id", membership.stranger),
    "hung-disk": Scenario("the leader's disk hangs", disks.hung_disk),
    "full-disk": Scenario("the leader's disk is completely full", disks.full_disk),
    "failed-vote": Scenario(
        "a leader cannot store its successor's term", disks.failed_vote, _reaching(Goal.FAILED_SYNC)
    ),
    "lagging": Scenario(
        "followers need snapshots, nodes die meanwhile",
        random_faults.lagging,
        _reaching(Goal.SNAPSHOT_TRANSFER, _delaying_acks(_COMPACTING)),
    ),
    "rolling-restart": Scenario(
        "every node is stopped and started", random_faults.rolling_restart, _delaying_acks()
    ),
    "clock-steps": Scenario(
        "one wall clock jumps while leaders change",
        clocks.clock_steps,
        _reaching(Goal.SCRIPTED_FAULT, _CLOCKS),
    ),
    "time-server": Scenario(
        "all wall clocks jump a day ahead, and back", clocks.wrong_time_server, _CLOCKS
    ),
    "corrected-clocks": Scenario(
        "all wall clocks start a day behind, and are corrected", clocks.corrected_clocks, _CLOCKS
    ),
    "time-reset": Scenario(
        "all wall clocks start ahead, and an operator sets the time back",
        clocks.time_reset,
        replace(_DURABLE, wall_error_ms=clocks.AHEAD_MS + clocks.WALL_ERROR_MS),
    ),
    "two-clocks": Scenario(
        "one of the two nodes that are left has a clock that is behind",
        clocks.two_clocks,
        replace(_CLOCKS, wall_error_ms=clocks.TWO_RESTARTS_MS),
    ),
    "slow-links": Scenario(
        "clock readings arrive late, then on time again",
        clocks.slow_links,
        replace(_PLAN, load=Load(delay_max=0.8)),
    ),
    "unheard": Scenario(
        "a leader with a wrong clock is disconnected before it receives another clock",
        clocks.isolated_clock,
        _reaching(Goal.SCRIPTED_FAULT, _CLOCKS),
    ),
    "silence": Scenario(
        "all clients freeze for a long time",
        clocks.silence,
        replace(_PLAN, limits={"LEASE_TIME_STEP_MAX_MS": 400}),
    ),
    "short-memory": Scenario(
        "few finished tasks are remembered, while processes are killed",
        random_faults.crashes,
        _delaying_acks(replace(_PLAN, seconds=4.0, limits={"RESULTS_KEPT_MAX": 10})),
    ),
    "large-results": Scenario(
        "results push finished tasks out of memory, while processes are killed",
        random_faults.crashes,
        _delaying_acks(
            replace(_PLAN, load=Load(large_results=0.3), limits={"RESULT_BYTES_KEPT_MAX": 5_000})
        ),
    ),
    "freezes": Scenario(
        "nodes and workers freeze",
        random_faults.freezes,
        _delaying_acks(replace(_PLAN, load=Load(lease=1.0))),
    ),
    "new-disk": Scenario("a follower comes back with an empty disk", membership.new_disk),
    "rebuild": Scenario(
        "an empty follower receives one snapshot",
        catching_up.rebuild,
        _reaching(Goal.SNAPSHOT_TRANSFER, SimPlan(settings=_BUSY_LOG, load=_BACKLOG)),
    ),
    "mixed": Scenario(
        "everything at once",
        random_faults.mixed,
        _delaying_acks(
            SimPlan(settings=replace(_BUSY_LOG, snapshot_entries=120), load=Load(large_results=0.1))
        ),
    ),
    "rejoin": Scenario("a follower rejoins without causing an election", leadership.rejoin, _IDLE),
    "deposed": Scenario("a leader is cut off from the others", leadership.deposed, _READERS),
    "lonely": Scenario(
        "as deposed, and one worker polls a deposed leader",
        leadership.deposed,
        replace(_PLAN, load=replace(_CALM, pause=0.1, work=0.01)),
    ),
    "slow-snapshots": Scenario(
        "followers need snapshots while they write their own",
        random_faults.lagging,
        _reaching(
            Goal.SNAPSHOT_TRANSFER,
            _delaying_acks(SimPlan(settings=replace(_BUSY_LOG, snapshot_seconds=0.6))),
        ),
    ),
    "steady": Scenario(
        "workers that extend in time keep their leases",
        leadership.steady,
        replace(_PLAN, seconds=8.0, load=Load(patient=3)),
    ),
    "usurpers": Scenario(
        "voters lose power after they voted", leadership.usurpers, _reaching(Goal.SCRIPTED_FAULT)
    ),
    "divergence": Scenario(
        "a leader comes back with a long divergent log", catching_up.divergence, _COMPACTING
    ),
    "wrong-tail": Scenario(
        "as divergence, without log compaction",
        catching_up.divergence,
        SimPlan(settings=replace(_SMALL_LOG, snapshot_entries=5_000)),
    ),
    "stale-acks": Scenario(
        "acks of one term arrive in another",
        stale_acks.stale_acks,
        _reaching(Goal.SCRIPTED_FAULT, _LIGHT),
        nodes_min=5,
    ),
    "stale-link": Scenario(
        "acks of one term arrive in another, on an old connection",
        partial(stale_acks.stale_acks, breaks=True),
        _reaching(Goal.SCRIPTED_FAULT, _LIGHT),
        nodes_min=5,
    ),
    "lagging-power": Scenario(
        "followers lose power while they get snapshots",
        catching_up.lagging_power,
        _reaching(Goal.SNAPSHOT_TRANSFER, _COMPACTING),
    ),
    "short-freezes": Scenario(
        "the leader freezes briefly",
        leadership.short_freezes,
        replace(_PLAN, load=Load(patient=3, patient_lease=0.45)),
    ),
    "takeovers": Scenario("leaders die while disks are slow", leadership.takeovers, _READERS),
    "no-majority": Scenario(
        "no node reaches another for a while",
        leadership.no_majority,
        replace(_PLAN, load=Load(call_timeout=0.7)),
    ),
    "received-power": Scenario(
        "a follower loses power as soon as it has got a snapshot",
        catching_up.received_power,
        _reaching(Goal.SCRIPTED_FAULT, _COMPACTING),
    ),
    "one-door": Scenario(
        "a follower loses the responses to the calls that it forwarded",
        leadership.single_gateway,
        replace(_PLAN, load=Load(call_timeout=0.9)),
    ),
    "left-behind": Scenario(
        "a candidate is cut off before the votes",
        leadership.left_behind,
        _reaching(Goal.SCRIPTED_FAULT),
    ),
    "lost-pages": Scenario(
        "a sync fails, the node starts again, then the power goes",
        disks.lost_pages,
        _reaching(Goal.FAILED_SYNC),
    ),
    "missing-files": Scenario(
        "a follower comes back with files missing",
        disks.missing_files,
        _reaching(Goal.DAMAGED_FILE, _COMPACTING),
    ),
    "no-room": Scenario(
        "a follower has no free space for the snapshot that it needs",
        disks.no_space,
        _reaching(
            Goal.SNAPSHOT_TRANSFER, SimPlan(settings=replace(_BUSY_LOG, snapshot_entries=250))
        ),
    ),
    "received-error": Scenario(
        "the disk fails under a received snapshot",
        disks.received_error,
        _reaching(Goal.FAILED_SYNC, _COMPACTING),
    ),
    "failed-sync": Scenario(
        "a sync fails, then the power goes", disks.failed_sync, _reaching(Goal.FAILED_SYNC)
    ),
    "rot-in-majority": Scenario(
        "damage to entries that only two nodes have",
        disks.rot_in_the_majority,
        _reaching(Goal.DAMAGED_FILE),
    ),
    "membership": Scenario(
        "nodes are added, removed, replaced and emptied",
        membership.membership,
        SimPlan(seconds=8.0, settings=replace(_BUSY_LOG, snapshot_entries=120)),
    ),
    "task-model": Scenario("tasks with every option, while leaders die", workloads.task_model),
    "tenants": Scenario(
        "limits by name, limits per fair key and overrides change, while nodes die",
        tenants.tenants,
        replace(_RESTARTS, load=_NO_LOAD, limits=tenants.LIMITS),
    ),
    "topics": Scenario(
        "topics, values and queues that expire, while nodes die", topics.topics, _CALM_COMPACTING
    ),
    "diverged-state": Scenario(
        "the state of the leader or a follower diverges",
        diverged_state.diverged,
        replace(_PLAN, load=_CALM),
    ),
    "disputed-state": Scenario(
        "the states of two nodes differ while the others are down",
        diverged_state.disputed,
        _CALM_COMPACTING,
    ),
    "resolved-dispute": Scenario(
        "an operator ends a dispute, while nodes lose power",
        diverged_state.resolved,
        _CALM_COMPACTING,
    ),
    "exhausted-limits": Scenario(
        "stored responses and task names reach their limits, while nodes die",
        exhausted_limits.exhausted_limits,
        SimPlan(seconds=4.0, settings=_BUSY_LOG, load=_CALM, limits=exhausted_limits.LIMITS),
    ),
    "prefetch": Scenario(
        "workers prefetch and crash, while nodes die", prefetch.prefetch, _CALM_COMPACTING
    ),
    "resuming": Scenario(
        "tasks of workflows die and are retried, while nodes die", resuming.resuming, _DURABLE
    ),
    "durable-steps": Scenario(
        "tasks record steps and wait for signals, while workers stall and nodes die",
        durable_steps.durable_steps,
        _DURABLE,
    ),
    "debounce": Scenario(
        "debounced calls arrive during runs, while nodes die", debounce.debounce, _DURABLE
    ),
    "batches": Scenario("batches have bad items, while nodes die", batches.batches, _DURABLE),
    "feeds": Scenario(
        "tasks emit items and readers follow them, while nodes die",
        feeds.feeds,
        replace(_RESTARTS, limits=feeds.LIMITS),
    ),
    "rounds": Scenario(
        "signals start tasks that run in rounds, while nodes die", lifecycle.rounds, _RESTARTS
    ),
    "graceful-cancel": Scenario(
        "tasks are asked to clean up, while nodes die", lifecycle.graceful_cancellation, _RESTARTS
    ),
    "open-waits": Scenario(
        "tasks with several open waits receive keyed signals while nodes die",
        lifecycle.open_waits,
        _RESTARTS,
    ),
    "held-backlog": Scenario(
        "tasks wake up behind a backlog that is held back, while nodes die",
        held_backlog.held_backlog,
        replace(_RESTARTS, limits=held_backlog.LIMITS),
    ),
    "full-memory": Scenario(
        "a backlog drains on nodes whose memory stays full, while they die",
        full_memory.full_memory,
        replace(_RESTARTS, limits=full_memory.LIMITS),
    ),
    "recalls": Scenario(
        "evicted tasks are joined, depended on and erased, while nodes die",
        recalls.recalls,
        replace(_RESTARTS, limits=recalls.LIMITS),
    ),
    "administration": Scenario(
        "an operator repairs tasks and changes settings, while nodes die",
        administration.administration,
        _RESTARTS,
    ),
    "heavy": Scenario(
        "expensive requests, while leaders die",
        workloads.heavy,
        # The errors of these unrecorded clients would otherwise evict other tasks' outcomes.
        SimPlan(seconds=4.0, limits={"RESULT_BYTES_KEPT_MAX": 10_000_000}),
    ),
    "events": Scenario("subscribers follow events, while their nodes die", workloads.events),
    "schedules": Scenario(
        "the leader suffers a fault at most schedule ticks",
        schedules.schedules,
        replace(_PLAN, seconds=8.0),
    ),
    "forgetful": Scenario(
        "a follower comes back empty while the leader is down", membership.wiped_follower
    ),
    "hasty": Scenario(
        "a partitioned leader removes one of three members, or two of five at once",
        membership.concurrent_removals,
    ),
    "learners-word": Scenario(
        "a leader is cut off with a learner",
        membership.learners_in_quorum,
        _reaching(Goal.SCRIPTED_FAULT, _READERS),
    ),
    "backlog": Scenario(
        "many tasks wait, while processes are killed",
        workloads.backlog,
        SimPlan(seconds=4.0, settings=_BUSY_LOG, load=_BACKLOG),
    ),
    "rot-in-use": Scenario(
        "bits change in payloads that a running node is asked for",
        disks.rot_in_use,
        _reaching(Goal.DAMAGED_FILE, SimPlan(settings=_SMALL_LOG, load=_BACKLOG)),
    ),
    "bit-rot": Scenario(
        "a bit changes while a node is down", disks.bit_rot, _reaching(Goal.DAMAGED_FILE)
    ),
    **groups.SCENARIOS,
}
