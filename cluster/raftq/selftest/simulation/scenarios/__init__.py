"""What is done to a cluster, by name: each scenario is a coroutine in virtual time.

A scenario only makes things worse; the run ends every fault by itself afterwards and demands
progress. To add one, write a coroutine that the seed drives, and name it in `SCENARIOS`.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Final

from raftq.protocol.fields import Consistency
from raftq.selftest.simulation.harness.cluster import Plan, SimCluster
from raftq.selftest.simulation.harness.node import NodeSettings
from raftq.selftest.simulation.scenarios import (
    catching_up,
    clocks,
    disks,
    leadership,
    membership,
    random_faults,
    schedules,
    stale_acks,
    topics,
    workloads,
)
from raftq.selftest.workload import Load

Act = Callable[[SimCluster], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class Scenario:
    """A named way to suffer.

    Args:
        summary: One line for people.
        act: What happens.
        plan: What the run is made of; the number of nodes may be changed.
    """

    summary: str
    act: Act
    plan: Plan = field(default_factory=Plan)


_BUSY_LOG: Final = NodeSettings(snapshot_entries=60, segment_bytes=6_000, snapshot_seconds=0.08)
_SMALL_LOG: Final = NodeSettings(snapshot_entries=250, segment_bytes=16_000)
_PLAN: Final = Plan(settings=_SMALL_LOG)
_READERS: Final = replace(
    _PLAN, load=Load(workers=4, readers=4, levels=(Consistency.LINEARIZABLE,), pause=0.03)
)
_LIGHT: Final = replace(_PLAN, load=Load(producers=9, workers=1, runners=0, readers=0, pause=0.15))
_CLOCKS: Final = replace(_PLAN, load=Load(delay_max=8.0), wall_error_ms=clocks.WALL_ERROR_MS)
_BACKLOG: Final = Load(producers=6, workers=1, runners=0, readers=1, pause=0.03)
_LARGE_RESULTS: Final = Load(large_results=0.3)
_CALM: Final = Load(producers=1, workers=1, runners=0, readers=0)
_IDLE: Final = replace(_PLAN, load=Load(producers=1, workers=0, runners=0, pause=0.5))

SCENARIOS: Final[dict[str, Scenario]] = {
    "calm": Scenario("nothing happens", random_faults.calm, replace(_PLAN, seconds=3.0)),
    "crashes": Scenario(
        "processes are killed in the middle of writes", random_faults.crashes, _PLAN
    ),
    "power-loss": Scenario("a minority loses power", random_faults.power_loss, _PLAN),
    "blackout": Scenario("the whole cluster loses power", random_faults.blackout, _PLAN),
    "partitions": Scenario(
        "the network is cut, connections break and linger",
        random_faults.partitions,
        replace(_PLAN, load=Load(keepers=1)),
    ),
    "flapping": Scenario(
        "connections break all the time, with answers on their way",
        random_faults.flapping,
        replace(_PLAN, load=Load(workers=1, readers=0, keepers=3)),
    ),
    "bad-disks": Scenario(
        "disks are slow, full or fail, or lose files", random_faults.bad_disks, _PLAN
    ),
    "twins": Scenario(
        "a node is replaced under its id, and the old one comes back", membership.twins, _PLAN
    ),
    "readded": Scenario(
        "a removed node is added again, and a follower lags",
        membership.readded,
        replace(_PLAN, nodes=5),
    ),
    "transfer": Scenario("a leader hands over", membership.transfer, replace(_PLAN, load=_CALM)),
    "unable": Scenario("an elected node cannot begin to lead", membership.unable, _PLAN),
    "stranger": Scenario(
        "a node of another cluster goes by a member's id", membership.stranger, _PLAN
    ),
    "hung-disk": Scenario("the leader's disk hangs", disks.hung_disk, _PLAN),
    "lagging": Scenario(
        "followers need snapshots, nodes die meanwhile",
        random_faults.lagging,
        Plan(settings=_BUSY_LOG),
    ),
    "rolling-restart": Scenario(
        "every node is stopped and started", random_faults.rolling_restart, _PLAN
    ),
    "clock-steps": Scenario(
        "one wall clock jumps while leaders change", clocks.clock_steps, _CLOCKS
    ),
    "time-server": Scenario(
        "all wall clocks jump a day ahead, and back", clocks.wrong_time_server, _CLOCKS
    ),
    "two-clocks": Scenario(
        "one of the two nodes that are left has a clock that is behind",
        clocks.two_clocks,
        replace(_CLOCKS, wall_error_ms=clocks.TWO_RESTARTS_MS),
    ),
    "slow-links": Scenario(
        "clocks are heard late, and on time again",
        clocks.slow_links,
        replace(_PLAN, load=Load(delay_max=0.8)),
    ),
    "unheard": Scenario(
        "a leader with a wrong clock loses its connections before it hears another",
        clocks.unheard,
        _CLOCKS,
    ),
    "silence": Scenario(
        "all clients stand still for long",
        clocks.silence,
        replace(_PLAN, limits={"LEASE_TIME_STEP_MAX_MS": 400}),
    ),
    "short-memory": Scenario(
        "few finished tasks are remembered, while processes are killed",
        random_faults.crashes,
        replace(_PLAN, seconds=4.0, limits={"RESULTS_KEPT_MAX": 10}),
    ),
    "large-results": Scenario(
        "results push finished tasks out of memory, while processes are killed",
        random_faults.crashes,
        replace(_PLAN, load=_LARGE_RESULTS, limits={"RESULT_BYTES_KEPT_MAX": 5_000}),
    ),
    "freezes": Scenario(
        "nodes and workers stand still", random_faults.freezes, replace(_PLAN, load=Load(lease=1.0))
    ),
    "new-disk": Scenario("a follower comes back with an empty disk", membership.new_disk, _PLAN),
    "mixed": Scenario(
        "everything at once",
        random_faults.mixed,
        Plan(
            settings=replace(_BUSY_LOG, snapshot_entries=120),
            load=replace(_LARGE_RESULTS, large_results=0.1),
        ),
    ),
    "rejoin": Scenario("a follower comes back and disturbs nobody", leadership.rejoin, _IDLE),
    "deposed": Scenario("a leader is cut off from the others", leadership.deposed, _READERS),
    "lonely": Scenario(
        "the same, and one worker asks a deposed leader",
        leadership.deposed,
        replace(
            _PLAN,
            load=Load(producers=1, workers=1, runners=0, readers=0, pause=0.1, work=0.01),
        ),
    ),
    "slow-snapshots": Scenario(
        "followers need snapshots while they write their own",
        random_faults.lagging,
        Plan(settings=replace(_BUSY_LOG, snapshot_seconds=0.6)),
    ),
    "steady": Scenario(
        "workers that extend in time keep their leases",
        leadership.steady,
        replace(_PLAN, seconds=8.0, load=Load(patient=3)),
    ),
    "usurpers": Scenario("voters lose power after they voted", leadership.usurpers, _PLAN),
    "divergence": Scenario(
        "a leader comes back with a long wrong tail",
        catching_up.divergence,
        Plan(settings=_BUSY_LOG),
    ),
    "wrong-tail": Scenario(
        "the same, and entries are all there",
        catching_up.divergence,
        Plan(settings=replace(_SMALL_LOG, snapshot_entries=5_000)),
    ),
    "stale-acks": Scenario(
        "acks of one term arrive in another", stale_acks.on_a_living_link, _LIGHT
    ),
    "stale-link": Scenario(
        "acks of one term arrive in another, on an old connection",
        stale_acks.on_an_old_link,
        _LIGHT,
    ),
    "lagging-power": Scenario(
        "followers lose power while they get snapshots",
        catching_up.lagging_power,
        Plan(settings=_BUSY_LOG),
    ),
    "short-freezes": Scenario(
        "the leader stands still for a moment",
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
        Plan(settings=_BUSY_LOG),
    ),
    "one-door": Scenario(
        "what one follower forwarded is cut off from its answers",
        leadership.one_door,
        replace(_PLAN, load=Load(call_timeout=0.9)),
    ),
    "left-behind": Scenario(
        "a candidate is cut off before the votes", leadership.left_behind, _PLAN
    ),
    "lost-pages": Scenario(
        "a sync fails, the node starts again, then the power goes", disks.lost_pages, _PLAN
    ),
    "missing-files": Scenario(
        "a follower comes back without a part of its folder",
        disks.missing_files,
        Plan(settings=_BUSY_LOG),
    ),
    "no-room": Scenario(
        "a follower has no room for the snapshot that it needs",
        disks.no_room,
        Plan(settings=replace(_BUSY_LOG, snapshot_entries=250)),
    ),
    "received-error": Scenario(
        "the disk fails under a received snapshot",
        disks.received_error,
        Plan(settings=_BUSY_LOG),
    ),
    "failed-sync": Scenario("a sync fails, then the power goes", disks.failed_sync, _PLAN),
    "rot-in-majority": Scenario(
        "damage to entries that only two nodes have", disks.rot_in_the_majority, _PLAN
    ),
    "membership": Scenario(
        "nodes are added, removed, replaced and emptied",
        membership.membership,
        Plan(seconds=8.0, settings=replace(_BUSY_LOG, snapshot_entries=120)),
    ),
    "task-model": Scenario(
        "tasks with every option, while leaders die", workloads.task_model, _PLAN
    ),
    "topics": Scenario(
        "topics, values and queues that expire, while nodes die",
        topics.topics,
        Plan(settings=_BUSY_LOG, load=_CALM),
    ),
    "heavy": Scenario(
        "calls that are much work, while leaders die",
        workloads.heavy,
        # The checks do not see these callers, whose errors would push out the outcomes of others.
        Plan(seconds=4.0, limits={"RESULT_BYTES_KEPT_MAX": 10_000_000}),
    ),
    "events": Scenario(
        "subscribers follow events, while nodes that tell them die", workloads.events, _PLAN
    ),
    "schedules": Scenario(
        "something happens to the leader at most ticks of schedules",
        schedules.schedules,
        replace(_PLAN, seconds=8.0),
    ),
    "forgetful": Scenario(
        "a follower comes back empty while the leader is down", membership.forgetful, _PLAN
    ),
    "hasty": Scenario("two members are removed at once", membership.hasty, _PLAN),
    "learners-word": Scenario(
        "a leader is cut off with a learner", membership.learners_word, _READERS
    ),
    "backlog": Scenario(
        "many tasks wait, while processes are killed",
        workloads.backlog,
        Plan(seconds=4.0, settings=_BUSY_LOG, load=_BACKLOG),
    ),
    "rot-in-use": Scenario(
        "bits change in payloads that a running node is asked for",
        disks.rot_in_use,
        Plan(settings=_SMALL_LOG, load=_BACKLOG),
    ),
    "bit-rot": Scenario("a bit changes while a node is down", disks.bit_rot, _PLAN),
}
