"""Leaders are spread over hosts, and `raftq doctor` finds groups that do not fit together."""

from raftq.cli.checks.survey import GroupReport, best_leader, in_group, installation_findings
from raftq.protocol.groups import GroupEntry, GroupState, GroupTable
from raftq.protocol.replies import ClusterStatus, Finding, NodeStatus


def report(number, leader="n1", hosts="abc", state=GroupState.OPEN, preferred=None):
    by_node = {f"n{at}": host for at, host in enumerate(hosts, 1)}
    nodes = [NodeStatus(x, f"{host}:7{number}01", "", "", "", True) for x, host in by_node.items()]
    entry = GroupEntry(number, f"c{number}", [each.native_address for each in nodes], state)
    status = ClusterStatus(f"c{number}", "n1", leader, 1, 1, 1, "", nodes)
    table = GroupTable(number)
    return GroupReport(
        number, entry if number else None, status, table, preferred, queues=[], hosts=by_node
    )


def codes(*reports):
    return [each.code for each in installation_findings(reports)]


def test_each_added_group_leads_on_the_host_with_the_fewest_leaders():
    reports = [report(0)]
    for number in range(1, 6):
        reports.append(group := report(number))
        group.preferred_leader = best_leader(group, reports)
    assert sorted(each.leader_host for each in reports) == list("aabbcc")
    assert codes(*reports) == []


def test_a_leader_on_a_free_host_stays():
    reports = [report(0), report(1, "n3")]
    assert [best_leader(each, reports) for each in reports] == ["n1", "n3"]


def test_no_leader_is_preferred_if_the_hosts_leave_no_choice():
    for home, extra in (("aaa", "aaa"), ("abc", "def")):
        reports = [report(0, hosts=home), report(1, hosts=extra)]
        assert best_leader(reports[1], reports) is None
        assert codes(*reports) == []


def test_leaders_that_share_a_host_are_reported_once_with_a_better_node():
    (found,) = installation_findings([report(0), report(1)])
    assert (found.code, found.advice) == ("leaders_share_host", "`raftq group prefer 1 n2`")


def test_a_joining_group_and_a_removed_preferred_leader_are_reported():
    assert codes(report(0), report(1, "n2", state=GroupState.JOINING)) == ["group_joining"]
    assert codes(report(0, preferred="n9"), report(1, "n2")) == ["preferred_leader"]


def test_members_that_the_home_group_does_not_list_are_reported():
    moved = report(1, "n2")
    moved.entry.addresses.pop()
    assert codes(report(0), moved) == ["group_moved"]


def test_advice_for_an_extra_group_never_changes_the_home_group():
    found = in_group(Finding("away", "n2 is away", "if it is gone: `raftq cluster remove n2`"), 3)
    assert found.advice == "if it is gone: `raftq cluster remove n2 --group 3`"
