"""Records how nodes and clients treat each operation, as observed through the code that does it.

A new operation adds a line to `RECORDED`. A change to an existing line is a change of behaviour.
"""

import asyncio
import math
import sys
from contextlib import suppress
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock, MagicMock

import pytest
from msgspec import UNSET, inspect, structs

from raftq.client.groups import abandoned, by_task, routing
from raftq.client.transport import fail_fast, retries
from raftq.protocol import limits, operations
from raftq.protocol.auth.grants import Grant, Role
from raftq.protocol.commands import AnyWaitItem, EndRuns, EnqueuePart, OpenWait
from raftq.protocol.errors import Conflict, Forbidden, NotReady, UnavailableError, UnknownTask
from raftq.protocol.fields import SweepAction
from raftq.protocol.operations import METHODS
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.placement import HOME, first_token, in_group
from raftq.protocol.versions import ENTRY_VERSION, ENTRY_VERSIONS_READABLE
from raftq.server.admission.checks import admit, is_command
from raftq.server.admission.evicted_tasks import EvictedTasks
from raftq.server.admission.reserve import Reserve
from raftq.server.queries import Queries, is_read
from raftq.server.scopes import execute_as
from raftq.server.service import Service

RECORDED = """
operation           roles scope  audit     gate   admission routing   flags
enqueue             pwoa  denied -         -      cluster   enqueue   key evicted waits adds
enqueue_parts       pwoa  denied -         -      cluster   enqueue   key evicted waits adds
enqueue_follow_ups  wa    denied -        12:fail reserve   enqueue   key evicted waits adds
lease               wa    denied -         -      -         home      waits
worker_lease        wa    denied -         -      -         home      waits
replay_lease        wa    denied -         -      -         home      waits
watch               wa    denied -         -      -         home      waits
ack                 wa    denied -         -      reserve   by_tokens evicted waits adds
background_ack      wa    denied -         11:wait reserve   by_tokens evicted waits adds
fail                wa    hidden -         -      trimmed   by_tokens waits
requeue             wa    hidden -         -      free      by_tokens waits
extend              wa    hidden -         -      trimmed   by_tokens key waits
checkpoint          wa    denied -         6:wait reserve   by_token  evicted waits adds
suspend             wa    hidden -         6:wait free      by_tokens evicted waits
record_step         wa    denied -         8:wait reserve   by_token  evicted waits adds
record_failures     wa    hidden -         8:wait reserve   by_token  waits
timed_step          wa    denied -         10:wait reserve   by_token  evicted waits adds
timed_failures      wa    hidden -         10:wait reserve   by_token  waits
start_waits         wa    hidden -         8:wait free      by_tokens evicted waits
end_wait            wa    hidden -         11:wait free      by_token  key evicted waits
widen_wait          wa    hidden -         11:wait free      by_token  waits
end_runs            wa    denied -         10:wait reserve   by_tokens evicted waits adds
emit                wa    hidden -         10:wait reserve   by_tokens waits
feed                vpwoa hidden -         -      -         one_task  safe resend waits
feeds               vpwoa hidden -         -      -         home      safe resend waits
feed_head           vpwoa hidden -         -      -         one_task  safe resend waits
tasks               voa   denied -         -      -         all       read list safe resend
newest_tasks        voa   denied -         -      -         all       read list safe resend
task_names          voa   never  -         -      -         all       read list safe resend
task                vpwoa hidden -         -      -         one_task  read safe resend
edit                pwoa  hidden all       -      free      one_task  key evicted adds
result              vpwoa hidden -         -      -         one_task  read safe resend waits
why                 vpwoa hidden -         -      -         one_task  read safe resend
payload             vpwoa hidden -         -      -         one_task  read safe resend
steps               vpwoa hidden -         -      -         one_task  read safe resend
signal              pwoa  hidden operators 6:fail disk      one_task  key evicted waits adds
keyed_signal        pwoa  hidden operators 11:fail disk      one_task  key evicted waits adds
keyed_signal_with_start pwoa denied operators 11:fail cluster enqueue  key evicted waits adds
signal_with_start   pwoa  denied operators 10:fail cluster   enqueue   key evicted waits adds
resumes             voa   hidden -         -      -         all       read list safe resend
cancel              pwoa  hidden all       -      free      by_ids    key evicted
request_cancel      pwoa  hidden all       10:fail free      one_task  key evicted adds
confirm             pwoa  hidden -         -      free      by_ids    key evicted waits
sweep               oa    denied all       -      free      all       key adds
restart             oa    hidden all       -      -         one_task  adds
retry_task          oa    hidden all       6:fail free      one_task  key evicted adds
search              voa   hidden -         -      -         all       safe resend no-leader
record              vpwoa hidden -         -      -         one_task  safe resend no-leader
erase               oa    never  all       6:fail free      one_task  key evicted
statistics          voa   hidden -         -      -         all       safe resend no-leader
sorted_statistics   voa   hidden -         -      -         all       safe resend no-leader
histograms          voa   hidden -         -      -         home      safe resend no-leader
errors              voa   hidden -         -      -         all       safe resend no-leader
workflows           voa   hidden -         -      -         all       safe resend no-leader
workflow            voa   hidden -         -      -         one_task  safe resend no-leader
schedule_runs       voa   hidden -         -      -         home      safe resend no-leader
findings            voa   hidden -         -      -         all       safe resend
mark_secrets        wa    hidden -         12:fail free      by_token  waits
report_attempts     wa    denied -         6:fail disk      by_tokens key waits
history             a     never  all       -      -         home      safe resend
queues              voa   open   -         -      -         all       read list safe resend
queue               vpwoa denied -         -      -         all       read safe resend
set_queue           oa    denied all       -      reserve   all       key
delete_queue        oa    denied all       4:fail free      all       key
publish             pwoa  never  -         5:wait cluster   home      key evicted waits
publish_follow_up   wa    never  -        12:fail reserve   home      key evicted waits
overriding_publish  pwoa  never  -         5:wait cluster   home      key evicted waits
bind                woa   never  all       5:wait reserve   home      key
unbind              woa   never  all       5:wait free      home      key
bindings            vwoa  never  -         -      -         home      read list safe resend
values              vpwoa never  -         -      -         home      read safe resend waits
set_value           pwoa  never  -         5:wait reserve   home      key waits
set_result          pwoa  never  -         5:wait reserve   home      key waits
delete_values       pwoa  never  -         5:wait free      home      key waits
add_to_value        pwoa  never  -         5:wait reserve   home      key waits
workers             voa   open   -         -      -         all       read list safe resend
announce_worker     wa    open   -         -      -         home      safe resend waits
report_stacks       wa    denied -         -      -         home      safe resend waits
settings            vwoa  open   -         -      -         home      read list safe resend
set_quota           oa    never  all       -      free      home      key
set_limit           woa   denied all       -      free      home      key
declare_limit       woa   denied all       12:fail free     home      key
withdraw_limit      woa   hidden all       12:fail free     home      key
set_override        oa    denied all       12:fail free     home      key
queue_limits        voa   denied -         -      -         home      read list safe resend
schedules           vwoa  open   -         -      -         home      read list safe resend
set_schedule        woa   denied all       -      disk      home      key
delete_schedule     oa    hidden all       -      free      home      key
cluster             vpwoa open   -         -      -         home      safe resend no-leader
add_member          a     never  all       -      -         home
remove_member       a     never  all       -      -         home
member              voa   open   -         -      -         home      safe resend no-leader
changes             oa    never  -         -      -         home      safe resend no-leader
transfer_leadership a     never  all       -      -         home
reset_time          a     never  all       -      -         home
resolve_dispute     a     never  all       -      -         home
groups              vpwoa open   -         -      -         home      read safe resend
assign_groups       pwoa  open   -         -      -         home      safe resend
put_group           a     never  all       6:fail free      home      key
join_group          a     never  all       6:fail free      home      key
retire_group        a     never  all       6:fail free      home      key
prefer_leader       a     never  all       6:fail free      home      key
spread_queue        woa   denied all       6:fail free      home      key
copy_settings       oa    denied all       6:fail free      home      key
group_set_queue     oa    denied all       6:fail reserve   home      key
group_sweep         oa    denied all       6:fail free      home      key adds
group_delete_queue  oa    denied all       6:fail free      home      key
"""
"""The columns:

roles      The initials of the roles that allow it.
scope      For a token of other queues than the call names: `never` allowed, `denied` for this
           queue, executed with its references `hidden`, or `open` (the reply is filtered).
audit      Whose calls the audit log records.
gate       The first entry version that accepts it, and whether older ones `wait` or `fail`.
admission  The mildest shortage that rejects it: the `cluster` is full, the `disk` is nearly full,
           or the `reserve` is used up. `trimmed` loses its details instead, and `free` passes.
routing    To the `home` group, to `all` groups, or the handler that splits it by ids or tokens.
flags      `read` and `list`: a node runs it on the state machine, and in steps.
           `safe`, `resend`: the node, or the client, knows that a lost call has changed nothing.
           `key`: the client sends an idempotency key.
           `evicted`: the leader consults the history about an unknown task.
           `waits`: it uses its whole timeout when its group is down.
           `no-leader`: a node without a leader serves it.
           `adds`: it fails if its group was retired by force.
"""
ROWS = {line.split()[0]: line.split() for line in RECORDED.strip().splitlines()[1:]}
LARGE = 2 * limits.KIB


def sample(kind, group=1):
    """Build a struct whose ids and tokens name a group, and which stores as much as it can."""
    task_id = in_group(bytes(16), group) if group else bytes(16)
    child = NewTask(task_id, b"", options=TaskOptions(depends_on=[bytes(16)]))
    chosen = {
        "task_ids": [task_id],
        "token": first_token(group) + 1 if group else 1,
        "follow_ups": [EnqueuePart("q", [child])],
        "action": SweepAction.REDRIVE,
        "every_ms": limits.HOUR_MS,
        "priority": 1,
        "waits": [OpenWait("q", tasks=[task_id], note=bytes(LARGE))],
        "wait_ms": 1,
        "error": "e" * LARGE,
        "progress": bytes(LARGE),
    }

    def build(info):
        match info:
            case inspect.Metadata():
                return build(info.type)
            case inspect.StructType() if info.cls is NewTask:
                return child
            case inspect.StructType():
                fields = {
                    field.name: chosen.get(field.name) or build(field.type)
                    for field in info.fields
                    if field.required or (field.name in chosen and field.default != UNSET)
                }
                return info.cls(**fields)
            case inspect.ListType():
                return [build(info.item_type)]
            case inspect.BytesType():
                return task_id if info.max_length == len(task_id) else bytes(LARGE)
            case inspect.StrType():
                return "q"
            case inspect.EnumType():
                return next(iter(info.cls))
            case inspect.UnionType():
                return build(info.types[0])
            case _:
                return 1

    return build(inspect.type_info(kind))


def machine_stub():
    """Return a state machine in which every task, lease and schedule belongs to the queue `q`."""
    machine = MagicMock(live_tasks=0, live_payload_bytes=0, durable_bytes=0, wall_now_ms=0)
    machine.configure_mock(entry_version=ENTRY_VERSION, last_token=sys.maxsize)
    machine.values.fullness, machine.declarations = 0, math.inf
    machine.has_signal_key.return_value = False
    machine.has_queue.return_value = machine.lease_has_ended.return_value = False
    machine.existing_task.return_value = machine.record_of.return_value = None
    machine.bindings.by_key = {}
    machine.schedules.get.return_value = None
    machine.queue_of_task.return_value = machine.queue_of_lease.return_value = "q"
    machine.schedules.statuses.return_value = [MagicMock(**{"schedule.queue": "q"})]
    machine.unwatched.return_value = [bytes(16)]
    return machine


def roles(name):
    return "".join(role[0] for role in Role if name in Grant("", "", (role,)).operations)


def audit(name):
    audited = "".join(role[0] for role in Role if name in Grant("", "", (role,)).audited)
    return {"": "-", "oa": "operators", "vpwoa": "all"}[audited]


async def scope(name, call, machine):
    grant = Grant("", "", queues=("other",))
    if name not in grant.operations:
        return "never"
    service = MagicMock(machine=machine, catch_up=AsyncMock())
    service.execute = AsyncMock(side_effect=NotReady(""))
    try:
        await execute_as(grant, service, call, 0)
    except Forbidden:
        return "denied"
    except NotReady:
        return "open" if service.execute.call_args.args[0] == call else "hidden"


def gate(call, machine):
    outcome = "-"
    for version in ENTRY_VERSIONS_READABLE:
        machine.entry_version = version
        try:
            admit(call, machine, lambda: 0)
        except (NotReady, Conflict) as error:
            outcome = f"{version + 1}:{'wait' if isinstance(error, NotReady) else 'fail'}"
    return outcome


def admission(call, machine):
    shortages = {
        "cluster": (limits.TASKS_LIVE_MAX, False, sys.maxsize),
        "disk": (0, True, sys.maxsize),
        "reserve": (0, True, 0),
    }
    for shortage, (live_tasks, is_full, spare_bytes) in shortages.items():
        machine.live_tasks = live_tasks
        machine.last_token = 1_000 if spare_bytes else 0  # Leases pay for writes of values.
        disk_is_full = lambda is_full=is_full: is_full  # noqa: E731
        reserve = Reserve(disk_is_full, lambda: False, lambda spare=spare_bytes: spare)
        try:
            admitted = admit(call, machine, lambda: 0, reserve.shortage)
            if reserve.admit(admitted, machine) != admitted:
                return "trimmed"
        except UnavailableError:
            return shortage
    return "free"


def route(call):
    if routing.is_routed(sample(type(call), HOME)):
        return "all"
    return by_task.HANDLERS[type(call)].__name__[1:] if routing.is_routed(call) else "home"


async def is_listed_in_steps(call):
    queries = MagicMock()
    queries._lists.run = AsyncMock()
    queries._replica = None  # Any other read fails before it runs.
    with suppress(AttributeError):
        await Queries.here(queries, call)
    return queries._lists.run.called


async def node_knows_it_is_safe(call):
    service = MagicMock(calls_running=0)
    service._loop.time.return_value = 0
    service._retries.until_answered = AsyncMock()
    await Service.execute(service, call, 0)
    return not service._retries.until_answered.call_args.kwargs["changes_something"]


def consults_history(call, machine):
    if hasattr(call, "items") and hasattr(call.items[0], "tasks"):
        call = type(call)([structs.replace(call.items[0], tasks=[bytes(16)])])
    propose = MagicMock(side_effect=UnknownTask(""))
    evicted = EvictedTasks(
        MagicMock(machine=machine), MagicMock(), submit=propose, shortage=lambda: None
    )
    try:
        answer = evicted.propose(call, 0, None)
    except UnknownTask:
        return False
    if not answer.cancel():
        answer.exception()
    return True


async def observe(name):
    call, machine = sample(METHODS[name]), machine_stub()
    is_logged = is_command(call)
    flags = {
        "read": is_read(call),
        "list": is_read(call) and await is_listed_in_steps(call),
        "safe": await node_knows_it_is_safe(call),
        "resend": type(call) in retries.CHANGES_NOTHING,
        "key": retries.identify(call, Random(0), float)[1] is not None,
        "evicted": is_logged and consults_history(call, machine),
        "waits": not fail_fast.may_fail_fast(call),
        "no-leader": not fail_fast.needs_leader(call),
        "adds": abandoned.adds_work(call),
    }
    return [
        name,
        roles(name),
        await scope(name, call, machine),
        audit(name),
        gate(call, machine) if is_logged else "-",
        admission(call, machine) if is_logged else "-",
        route(call),
        *(flag for flag, is_set in flags.items() if is_set),
    ]


def test_combined_waits_need_a_newer_version_than_their_command():
    assert gate(EndRuns([sample(AnyWaitItem)]), machine_stub()) == "11:wait"


def test_every_operation_is_treated_as_recorded():
    async def observe_all():
        return {name: await observe(name) for name in METHODS}

    assert asyncio.run(observe_all()) == ROWS


@pytest.mark.parametrize(
    ("name", "allowed", "audited", "is_cluster_wide"),
    [("events", "vpwoa", "-", False), ("metrics", "voa", "-", True), ("backup", "a", "all", True)],
)
def test_requests_that_are_not_calls_have_roles_too(name, allowed, audited, is_cluster_wide):
    assert (roles(name), audit(name)) == (allowed, audited)
    assert (name not in Grant("", "", queues=("q",)).operations) is is_cluster_wide


@pytest.mark.parametrize(
    ("module", "old", "new", "problem"),
    [
        (operations, 'Operation("why", calls.WhyCall', 'Operation("why", calls.TaskCall', "Call"),
        (operations, "Auditing.OPERATORS, Routing.TASK, Work.ADDS,", "", "Missing required"),
        (operations, "(Admission.NEW_TASKS, [])", "(Admission.NEW_TASKS)", "Missing required"),
        (operations, "Logged(Admission.ACK, [])", "Execution.LEASE", "union Command"),
        (operations, "Execution.LIST", "Execution.STATUS", "union ReadCall"),
        (operations, "Routing.HOME", "Routing.TASK", "first field"),
        (routing, "**totals.HANDLERS,", "", "QueueCall"),
    ],
)
def test_an_omission_fails_at_import(module, old, new, problem):
    source = Path(module.__file__).read_text()
    assert old in source
    with pytest.raises(TypeError, match=problem):
        exec(source.replace(old, new, 1), {"__name__": module.__name__})
