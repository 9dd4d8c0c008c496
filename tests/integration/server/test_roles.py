"""A token allows what its role specifies, within its queues. Every call is tried on a follower."""

import asyncio
import json
import re
from uuid import uuid4

import pytest
from tests.support.real_nodes.clusters import raftq_inside, start_raftq, wait_until
from tests.support.real_nodes.nodes import call
from tests.support.real_nodes.secured import replace, token_line

from raftq.client import Client, RaftqError
from raftq.client.transport.connection import open_connection
from raftq.client.transport.credentials import ClientCredentials
from raftq.common.addresses import parse_address
from raftq.local_cluster import LocalCluster
from raftq.protocol import calls, commands, feeds, groups, history, steps, topics, values
from raftq.protocol.auth.grants import Role, parse_grant
from raftq.protocol.errors import Forbidden, ForgottenTask
from raftq.protocol.operations import METHOD_OF, METHODS, OPERATIONS
from raftq.protocol.options import (
    KeyLimit,
    NewTask,
    QueueChanges,
    Quota,
    Schedule,
    TaskFilter,
    TaskOptions,
    WorkerDescription,
)
from raftq.protocol.stacks import ReportStacks, SampledAttempt, SharedStack
from raftq.protocol.task_limits import (
    DeclareLimit,
    LimitedTask,
    QueueLimitsCall,
    SetOverride,
    WithdrawLimit,
)

EARLY_EVICTION = """
from raftq.protocol import limits
limits.RETRY_MEMORY_MS = 500
from raftq.node.main import main
main()
"""
ID = bytes(16)
PART = commands.EnqueuePart("pay", [NewTask(b"1" * 16, b"")])
ENTRY = groups.GroupEntry(1, "extra", ["127.0.0.1:1"], groups.GroupState.RETIRED)
# Each call, the initials of the roles that may use it, and "!" if a token for mail.* may not.
TABLE = [
    (commands.Enqueue("pay", PART.tasks), "pwoa!"),
    (commands.EnqueueParts([PART]), "pwoa!"),
    (commands.EnqueueFollowUps([PART]), "wa!"),
    (calls.LeaseCall(["mail.x", "none"], 1, 9_000, "w", "r"), "wa!"),
    (calls.WorkerLeaseCall(["mail.x", "none"], 1, 9_000, "w", "r"), "wa!"),
    (calls.ReplayLeaseCall(["mail.x", "none"], 1, 9_000, "w", "r"), "wa!"),
    (commands.Ack([commands.AckItem(10**9, None, [PART])]), "wa!"),
    (commands.BackgroundAck([commands.AckItem(10**9, None, [PART])]), "wa!"),
    (commands.Fail([commands.FailItem(10**9, "x")]), "wa"),
    (commands.Requeue([commands.RequeueItem(10**9)]), "wa"),
    (commands.Extend([commands.ExtendItem(10**9, 9_000)]), "wa"),
    (commands.Checkpoint(10**9, "start", b"", [PART]), "wa!"),
    (commands.Suspend([commands.SuspendItem(10**9, "nap", 1)]), "wa"),
    (commands.RecordStep(10**9, "start", b"", [PART], 1), "wa!"),
    (commands.RecordFailures(10**9, []), "wa"),
    (commands.TimedStep(10**9, "start", b"", [PART], 1), "wa!"),
    (commands.TimedFailures(10**9, []), "wa"),
    (commands.StartWaits([commands.WaitItem(10**9, "nap", 1)]), "wa"),
    (commands.WidenWait(10**9, "nap", ["go"]), "wa"),
    (history.MarkSecrets(10**9, (0,)), "wa"),
    (commands.EndWait(10**9, "nap", waits=[commands.OpenWait("nap", 1)]), "wa"),
    (commands.KeyedSignal(ID, "yes", b"", "key"), "pwoa"),
    (
        commands.KeyedSignalWithStart(
            [commands.EnqueuePart("q", [NewTask(ID, b"")])], "yes", b"", "key"
        ),
        "pwoa!",
    ),
    (commands.Signal(ID, "yes", b""), "pwoa"),
    (
        commands.SignalWithStart([commands.EnqueuePart("q", [NewTask(ID, b"")])], "yes", b""),
        "pwoa!",
    ),
    (commands.RequestCancel(ID, 1), "pwoa"),
    (commands.EndRuns([commands.CancelledItem(1)]), "wa"),
    (steps.StepsCall(ID), "vpwoa"),
    (feeds.Emit([feeds.FeedBatch(10**9, 0, b"")]), "wa"),
    (feeds.FeedCall(ID), "vpwoa"),
    (feeds.FeedsCall([feeds.FeedCursor(ID, 0, 1)]), "vpwoa"),
    (feeds.FeedHeadCall(ID), "vpwoa"),
    (calls.ResumesCall(), "voa!"),
    (calls.AnnounceWorker("w", WorkerDescription(queues=["pay"])), "wa!"),
    (ReportStacks("w", [SharedStack("", "", [SampledAttempt(1, "pay", [], 0, False)])]), "wa!"),
    *(
        (kind(ID), "vpwoa")
        for kind in (calls.TaskCall, calls.ResultCall, calls.WhyCall, calls.PayloadCall)
    ),
    (commands.Cancel([ID]), "pwoa"),
    (commands.Confirm([ID]), "pwoa"),
    (commands.Edit(ID, 0), "pwoa"),
    (calls.TasksCall(TaskFilter()), "voa!"),
    (calls.NewestTasksCall(TaskFilter(queue="pay")), "voa!"),
    (calls.NamesCall(), "voa!"),
    (calls.QueueCall("pay"), "vpwoa!"),
    (calls.QueuesCall(), "voa"),
    (calls.WorkersCall(), "voa"),
    (calls.SettingsCall(), "vwoa"),
    (calls.SchedulesCall(), "vwoa"),
    (commands.Sweep("move", TaskFilter(queue="mail.none"), to_queue="pay"), "oa!"),
    (commands.SetQueue("pay", QueueChanges(paused=False)), "oa!"),
    (commands.DeleteQueue("none"), "oa!"),
    (topics.OverridingPublish("t", PART.tasks[0], []), "pwoa!"),
    (topics.PublishFollowUp("t", PART.tasks[0]), "wa!"),
    (topics.Publish("t", PART.tasks[0]), "pwoa!"),
    (topics.Bind("pay", "u"), "woa!"),
    (topics.Unbind("pay", "u"), "woa!"),
    (topics.BindingsCall(), "vwoa!"),
    (values.SetValue("k", 0, b"1"), "pwoa!"),
    (values.AddToValue("k", 1, 0), "pwoa!"),
    (values.DeleteValues(["k"]), "pwoa!"),
    (values.ValuesCall(["k"]), "vpwoa!"),
    (commands.SetQuota(Quota()), "oa!"),
    (commands.SetLimit("pay", KeyLimit()), "woa!"),
    (DeclareLimit("pay", KeyLimit(), KeyLimit(), []), "woa!"),
    (WithdrawLimit([LimitedTask("pay", "none")]), "woa"),
    (SetOverride("pay", "none", KeyLimit()), "oa!"),
    (QueueLimitsCall("pay"), "voa!"),
    (commands.SetSchedule("s", Schedule("pay", b"", every_ms=10**7)), "woa!"),
    (commands.DeleteSchedule("s"), "oa"),
    (calls.ClusterCall(), "vpwoa"),
    (calls.MemberCall("n1"), "voa"),
    (calls.ChangesCall("n1"), "oa!"),
    (calls.AddMember("n9", "no address"), "a!"),
    (calls.RemoveMember("n9"), "a!"),
    (calls.TransferLeadership("n9"), "a!"),
    (calls.ResetTime(), "a!"),
    (calls.ResolveDispute("n9"), "a!"),
    (values.SetResult("k", 0, b"1"), "pwoa!"),
    *((kind(), "voa") for kind in (history.SearchCall, history.StatisticsCall, history.ErrorsCall)),
    (history.SortedStatisticsCall(), "voa"),
    (history.HistogramsCall(), "voa"),
    (history.WorkflowsCall(), "voa"),
    (history.WorkflowCall(ID), "voa"),
    (history.ScheduleRunsCall("s"), "voa"),
    (history.FindingsCall(), "voa"),
    (history.RecordCall(ID), "vpwoa"),
    (history.ReportAttempts([history.AttemptReport(ID, 1, "pay")]), "wa!"),
    (history.RetryTask(ID), "oa"),
    (calls.Restart(ID, 1), "oa"),
    (history.Erase(ID), "oa!"),
    (history.HistoryCall(b""), "a!"),
    (groups.GroupsCall(), "vpwoa"),
    (groups.AssignGroups(0, 1, 2, 100), "pwoa"),
    (calls.WatchCall(["mail.x", "none"], 1, 9_000, "w", "r"), "wa!"),
    (groups.SpreadQueue(groups.SpreadSettings("shared", 0)), "woa!"),
    (groups.CopySettings(groups.SpreadSettings("shared", 0)), "oa!"),
    (commands.GroupSweep("move", TaskFilter(queue="mail.none"), to_queue="pay"), "oa!"),
    (commands.GroupSetQueue("pay", QueueChanges(paused=False)), "oa!"),
    (commands.GroupDeleteQueue("none"), "oa!"),
    (groups.PutGroup("home", ENTRY, replaces=groups.GroupEntry(1, "x", ["x:1"], "open")), "a!"),
    (groups.JoinGroup("home", 1), "a!"),
    (groups.RetireGroup(), "a!"),
    (groups.PreferLeader(None), "a!"),
]
WHO = {METHOD_OF[type(each)]: who for each, who in TABLE}
LIMITS = {role.value: f":role={role}" for role in Role}
LIMITS |= {"old": "", "mail": ":queue=mail.*", "mailer": ":role=work:queue=mail.*"}
LINES = "".join(f"{token_line(name, name)}{limit}\n" for name, limit in LIMITS.items())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("roles")
    (directory / "tokens").write_text(LINES)
    with LocalCluster(directory, settings={"tokens-file": str(directory / "tokens")}) as running:
        yield running


@pytest.fixture(scope="module")
def admin(cluster):
    with Client(cluster.addresses, token="admin") as client:
        yield client


@pytest.fixture
def node(cluster, admin):
    return next(each for each in cluster.nodes if each.id != admin.cluster().leader)


def ask(node, token, asked):
    async def main():
        address = parse_address(node.native)
        connection, _ = await open_connection(
            address, "t", 5, print, print, ClientCredentials(token)
        )
        try:
            return await connection.call(asked, 5_000)
        except RaftqError as error:
            return error
        finally:
            connection.close()

    return asyncio.run(main())


def http(node, token, line, body=None):
    return call(node, *line.split(), body, {"Authorization": f"Bearer {token}"})


def test_every_operation_is_allowed_to_its_roles_and_to_no_other(node):
    assert set(WHO) == set(METHODS)
    for asked, who in TABLE:
        if isinstance(asked, calls.AddMember):  # It fails later: the address is taken.
            asked = calls.AddMember("n9", node.peer)
        may = {role: role[0] in who for role in Role} | {"old": True, "mail": "!" not in who}
        assert {x: not isinstance(ask(node, x, asked), Forbidden) for x in may} == may, asked


def test_http_and_the_dashboard_enforce_the_same_roles(node):
    lines = {
        re.sub(r"\{\w+\}", "1", route.http.partition("?")[0]): WHO[operation.name]
        for operation in OPERATIONS
        for route in operation.routes
    }
    lines |= {"GET /v1/backup": "a", "POST /page/mend": "oa"}
    lines |= dict.fromkeys(
        [
            "GET /metrics",
            "POST /page/tasks",
            "POST /page/dead",
            "POST /page/schedules",
            "GET /page/curves",
        ],
        "voa",
    )
    lines |= dict.fromkeys(["GET /page/statistics", "GET /page/histograms"], "voa")
    for line, who in lines.items():
        for role in Role:  # The body is malformed, so that little is changed.
            status = http(node, role, line, None if line.startswith("GET") else b"[").status
            assert (status != 403) == (role[0] in who), (line, role)
    assert [http(node, "mail", f"GET {x}").status for x in ("/metrics", "/v1/backup")] == [403] * 2
    assert http(node, "produce", "GET /page/live").status == 403


def test_a_task_of_another_queue_is_answered_like_one_that_does_not_exist(node, admin):
    foreign, unknown = admin.enqueue("pay.2", b"x", unique_key="k"), uuid4()
    (lease,) = admin.lease("pay.2", worker="payer", request_id="known", lease="1h")
    admin.set_schedule("payday", "pay.2", b"", every="1h")

    def enqueue(**options):
        return commands.Enqueue(
            "mail.a", [NewTask(admin.new_id(), b"", options=TaskOptions(**options))]
        )

    def answers(id, token, name):
        asked = [
            kind(id.bytes)
            for kind in (calls.TaskCall, calls.ResultCall, calls.WhyCall, calls.PayloadCall)
        ]
        asked += [
            commands.Cancel([id.bytes]),
            commands.Edit(id.bytes, 0),
            enqueue(depends_on=[id.bytes]),
        ]
        asked += [
            commands.Ack([commands.AckItem(token)]),
            commands.Fail([commands.FailItem(token, "x")]),
        ]
        asked += [calls.SchedulesCall(name), commands.DeleteSchedule(name)]
        return [re.sub(rf"{id}|{name}|index=\d+", "", repr(ask(node, "mail", x))) for x in asked]

    assert answers(foreign.uuid, lease.token, "payday") == answers(unknown, 10**9, "noday")
    assert ask(node, "mail", enqueue(unique_key="k", on_conflict="replace")).code == "key_taken"
    assert ask(node, "mail", enqueue(confirm_within_ms=9, check_queue="pay")).code == "forbidden"
    assert ask(node, "mail", calls.LeaseCall(["mail.a"], 1, 9_000, "payer", "known")).leases == []
    assert admin.task(foreign.id).state == "leased" and admin.schedule("payday")
    child = admin.enqueue("mail.a", b"", depends_on=[foreign.id])
    lists = [
        calls.QueuesCall(),
        calls.WorkersCall(),
        calls.SchedulesCall(),
        calls.WhyCall(child.id),
    ]
    reported = repr([ask(node, "mail", each) for each in lists])
    assert "mail.a" in reported and "'pay" not in reported and foreign.id.hex() not in reported


def test_a_token_declares_and_withdraws_limits_only_in_its_queues(node, admin):
    own, foreign = LimitedTask("mail.limited", "send"), LimitedTask("pay.limited", "charge")

    def declared(token):
        rows = ask(node, token, calls.SettingsCall()).limits
        return next(row.tasks for row in rows if row.key == "mail.shared")

    declaration = DeclareLimit("mail.shared", KeyLimit(1), KeyLimit(), [own, foreign])
    assert ask(node, "mailer", declaration).is_changed
    assert declared("admin") == [own]
    ask(node, "work", declaration)
    assert (declared("admin"), declared("mailer")) == ([own, foreign], [own])
    assert "pay" not in repr(ask(node, "mail", QueueLimitsCall(own.queue)))
    assert ask(node, "mailer", WithdrawLimit([own, foreign])).is_changed
    assert declared("admin") == [foreign]
    assert ask(node, "mail", SetOverride(own.queue, own.name, KeyLimit(1))).is_changed


def test_a_token_repeats_the_limits_of_another_key_but_cannot_change_them(node, admin):
    tasks, none, one = [LimitedTask("mail.repeated", "send")], KeyLimit(), KeyLimit(1)
    admin.set_limit("smtp", concurrency=1)
    ask(node, "work", DeclareLimit("tenants", none, one, []))
    ask(node, "work", DeclareLimit("both", one, one, []))
    before = {row.key: (row.limit, row.per_fair_key) for row in admin.limits()}
    for asked, is_allowed in [
        (DeclareLimit("smtp", KeyLimit(2), none, tasks), False),
        (DeclareLimit("smtp", one, one, tasks), False),
        (DeclareLimit("both", one, none, tasks), False),
        (DeclareLimit("unset", one, none, tasks), False),
        (commands.SetLimit("tenants", none), False),
        (commands.SetLimit("both", one), True),
        (DeclareLimit("both", one, one, tasks), True),
        (DeclareLimit("smtp", one, none, tasks), True),
    ]:
        assert isinstance(ask(node, "mailer", asked), Forbidden) != is_allowed, asked
    assert {row.key: (row.limit, row.per_fair_key) for row in admin.limits()} == before
    visible = {row.key for row in ask(node, "mailer", calls.SettingsCall()).limits}
    assert visible & {"smtp", "tenants", "both"} == {"smtp"}


def test_an_evicted_task_of_another_queue_stays_unknown(cluster, tmp_path):
    single = LocalCluster(tmp_path, 1, settings=cluster.settings, program=("-c", EARLY_EVICTION))
    with single, Client(single.addresses, token="admin") as admin:
        (node,) = single.nodes
        task = admin.enqueue("pay.3", b"", result_ttl="1ms")
        admin.ack(admin.lease("pay.3", worker="w")[0].token)
        wait_until(lambda: isinstance(ask(node, "admin", calls.TaskCall(task.id)), ForgottenTask))
        assert ask(node, "mail", commands.Cancel([task.id])).items[0].error_code == "unknown_task"


def test_the_dashboard_cancels_no_more_tasks_than_it_counted(node, admin):
    admin.enqueue_many("dying", [b""] * 2)
    first, second = admin.lease("dying", worker="w", count=2)
    admin.fail(first.token, "x", is_final=True)
    asked = {"action": "discard", "wanted": {"queue": "dying"}}
    counted = http(node, "operate", "POST /page/mend", asked).json
    admin.fail(second.token, "x", is_final=True)
    assert http(node, "operate", "POST /page/mend", asked | counted).status == 409
    assert admin.queue("dying").counts["dead"] == 2


def test_a_token_receives_only_the_events_of_its_queues(cluster, node, admin):
    admin.enqueue("pay", b"")
    index = admin.last_index - 1
    own = admin.enqueue("mail.events", b"")
    line = f"events tail --count 1 --after {index} -a {node.native}"
    assert str(own.uuid) in raftq_inside(*line.split(), RAFTQ_TOKEN="mail").out
    assert http(node, "mail", "GET /v1/events?queue=pay").status == 403


def test_an_apps_worker_needs_no_more_than_its_role(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mails.py").write_text(
        "import raftq\napp = raftq.App()\n@app.schedule(every='1h')\n"
        "@app.task(queue='mail.out', limit_key='mail.smtp', rate='9/s')\ndef send(): return 7"
    )
    own = {"RAFTQ_ADDRESSES": cluster.addresses, "RAFTQ_TOKEN": "mailer"}
    worker = start_raftq("worker", "mails", **own)
    ended = raftq_inside("call", "send", "-q", "mail.out", "--wait", "20s", **own)
    worker.terminate()
    output = worker.communicate()
    assert ended.out == "7\n", output


def test_a_cookie_changes_nothing_for_another_page(node):
    cookie, path = {"Cookie": "raftq_token=admin"}, "/v1/queues/none/purge"
    assert call(node, "POST", path, {}, cookie).status == 401
    assert call(node, "POST", path, {}, cookie | {"Raftq-Page": "1"}).status == 200
    assert (
        call(node, "GET", "/v1/backup", None, cookie | {"Sec-Fetch-Site": "same-site"}).status
        == 401
    )
    assert call(node, "POST", "/page/session", "admin", {"Origin": "http://other"}).status == 403


def test_the_audit_trail_has_the_token_and_the_address(cluster, node, admin):
    http(node, "operate", "PATCH /v1/queues/audited/settings", {"paused": True})
    admin.set_schedule("audited", "audited", b"s3cret", every="1h")
    reported = raftq_inside("events", "changes", "-a", cluster.addresses, RAFTQ_TOKEN="operate").out
    assert 'operate 127.0.0.1 set_queue queue="audited" changes={"paused":true}: ok' in reported
    assert 'admin 127.0.0.1 set_schedule name="audited"' in reported and "czNjcmV0" not in reported
    assert re.search('"changed".*audited', node.log.read_text())


def test_an_expired_token_loses_its_connections(cluster):
    line = "token new --role Work --queue mail.* --expires 7s --json"
    made = json.loads(raftq_inside(*line.split()).out)
    replace(cluster.directory / "tokens", LINES + made["line"])
    for each in cluster.nodes:
        wait_until(lambda each=each: http(each, made["token"], "GET /v1/cluster").status == 200)
    with (
        Client(cluster.addresses, token=made["token"]) as client,
        pytest.raises(RaftqError, match="expired"),
    ):
        client.lease("mail.none", worker="w", wait=60)


@pytest.mark.parametrize(
    "limit", ["role=", "queue=", "role=view:role=admin", "rol=view", "expires="]
)
def test_an_unknown_restriction_grants_nothing(limit):
    with pytest.raises(ValueError, match="after the hash"):
        parse_grant(f"{token_line('a', 'a')}:{limit}")
