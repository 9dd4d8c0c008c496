"""`raftq token list`, `raftq doctor` and the dashboard compare the tokens of all nodes."""

import json
import re

import pytest
from tests.support.compatibility.released import RELEASES, UpgradableNode, unpack
from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.nodes import call, wait_until
from tests.support.real_nodes.own_tokens import ADMIN, OwnTokensCluster, line

from raftq.client import Client
from raftq.local_cluster import LocalCluster, NodeProcess
from raftq.protocol.auth.credentials import token_hash

LEAVER = line("leaver", ":role=work:queue=mail.*")
EVERY_NODE = ["n1", "n2", "n3", "group1/n1"]


@pytest.fixture(scope="module")
def groups(tmp_path_factory):
    with (
        OwnTokensCluster(tmp_path_factory.mktemp("home")) as home,
        OwnTokensCluster(tmp_path_factory.mktemp("extra"), size=1) as extra,
    ):
        with Client(home.addresses, token="admin", timeout=60) as client:
            client.add_group(extra.addresses)
        yield home, extra


@pytest.fixture
def nodes(groups):
    """The nodes of both groups, each of which accepts only the admin's token."""
    for group in groups:
        group.write_tokens(ADMIN)
    return [node for group in groups for node in group.own]


def raftq(node, *words, token="admin"):
    return raftq_inside(*words, RAFTQ_ADDRESSES=node.native, RAFTQ_TOKEN=token)


def listed(node, *words, code=0, token="admin"):
    ended = raftq(node, "token", "list", "--json", *words, token=token)
    assert ended.code == code, ended
    return json.loads(ended.out)


def where(listing):
    return [(x["name"], x["accepted_by"], x["rejected_by"]) for x in listing["tokens"]]


def doctor_notes(node, code=0):
    """Return the notes about tokens, once nothing but the tokens affects the exit status."""
    runs = []

    def has_status():
        runs.append(raftq(node, "doctor", "--json"))
        return runs[-1].code == code

    wait_until(has_status, f"the exit status {code}", pause_seconds=0.5)
    return [x for x in json.loads(runs[-1].out)["findings"] if x["code"].startswith("token")]


def get(node, path, token="admin"):
    return call(node, "GET", path, headers={"Authorization": f"Bearer {token}"})


def fingerprints(nodes):
    pattern = r"^raftq_tokens_fingerprint(\{.*\}) (.*)$"
    return [re.search(pattern, get(x, "/metrics").body.decode(), re.M).groups() for x in nodes]


def test_equal_files_cause_no_note_and_an_absent_token_is_a_success(nodes):
    assert where(listed(nodes[0])) == [("admin", EVERY_NODE, [])]
    assert listed(nodes[0], "alice")["tokens"] == []
    ended = raftq(nodes[0], "token", "list", "alice")
    assert (ended.code, ended.out) == (0, "no node has a token named alice\n")
    assert not doctor_notes(nodes[0]) and not get(nodes[0], "/page/tokens").json["notes"]
    assert len(set(fingerprints(nodes))) == 1


@pytest.mark.parametrize("forgotten", ["n3", "group1/n1"])
def test_a_token_that_one_node_still_accepts_is_reported_everywhere(nodes, forgotten):
    nodes[EVERY_NODE.index(forgotten)].write_tokens(ADMIN, LEAVER)
    others = [name for name in EVERY_NODE if name != forgotten]
    assert where(listed(nodes[0], "leaver")) == [("leaver", [forgotten], others)]
    table = raftq(nodes[0], "token", "list").out
    assert re.search(
        rf"leaver +{token_hash('leaver')[:8]} +work +mail\.\* +never +{forgotten} ", table
    )
    (note,) = doctor_notes(nodes[0])
    assert note["is_note"] and f"of {forgotten} differ" in note["text"]
    for node in nodes[:3]:
        assert [x["text"] for x in get(node, "/page/tokens").json["notes"]] == [note["text"]]
    installations, values = zip(*fingerprints(nodes), strict=True)
    assert (len(set(installations)), len(set(values))) == (1, 2)


def test_a_token_is_listed_under_each_name_and_an_expired_one_is_rejected(nodes):
    nodes[0].write_tokens(ADMIN, line("alice", days=-1))
    nodes[1].write_tokens(ADMIN, line("renamed", token="alice"))
    others = ["n1", "n3", "group1/n1"]
    assert where(listed(nodes[0], "alice")) == [("alice", [], others), ("renamed", ["n2"], others)]
    assert [x["code"] for x in doctor_notes(nodes[0])] == ["tokens_differ", "token_expires"]


def test_a_node_that_rejects_the_callers_token_is_asked_through_its_peers(nodes):
    nodes[2].write_tokens(LEAVER)
    assert where(listed(nodes[0], "admin")) == [("admin", ["n1", "n2", "group1/n1"], ["n3"])]
    (note,) = doctor_notes(nodes[0], code=1)  # That node could not be checked otherwise.
    assert "of n3 differ" in note["text"]


def test_a_group_that_rejects_the_callers_token_is_unknown(nodes):
    nodes[3].write_tokens(LEAVER)
    assert list(listed(nodes[0], "leaver", code=4)["unknown"]) == ["group1"]
    (note,) = get(nodes[0], "/page/tokens").json["notes"]
    assert "group 1" in note["text"]


def test_the_addresses_of_an_extra_group_give_an_incomplete_list(nodes):
    assert list(listed(nodes[3], code=4)["unknown"]) == ["home group"]


def test_a_malformed_edit_is_reported_with_the_token_that_it_failed_to_revoke(nodes):
    nodes[1].write_tokens(ADMIN, LEAVER)
    nodes[1].write_tokens(ADMIN, "leaver")
    listing = listed(nodes[0], "leaver")
    assert listing["tokens"][0]["accepted_by"] == list(listing["rejected_files"]) == ["n2"]
    assert [x["code"] for x in doctor_notes(nodes[0])] == ["tokens_file_rejected", "tokens_differ"]


@pytest.mark.parametrize(
    ("options", "may_list"),
    [
        (":role=view", True),
        (":role=operate", True),
        (":role=produce", False),
        (":role=work", False),
        (":role=admin:queue=mail", False),
    ],
)
def test_only_a_viewer_of_all_queues_sees_tokens_and_nobody_sees_hashes(nodes, options, may_list):
    for node in nodes:
        node.write_tokens(ADMIN, line("caller", options), line("hidden", days=1))
    ended = raftq(nodes[0], "token", "list", "--json", token="caller")
    page = get(nodes[0], "/page/tokens", "caller")
    assert (ended.code, page.status) == ((0, 200) if may_list else (5, 403))
    paths = ("/v1/cluster", "/v1/cluster/members/n2/status", "/page/status", "/page/group-tokens")
    seen = [ended.out, page.body.decode(), raftq(nodes[0], "doctor", token="caller").out]
    assert ["hidden" in text for text in seen] == [may_list] * 3
    seen += [get(nodes[0], path, "caller").body.decode() for path in paths]
    assert ("hidden" in str(seen)) == may_list and token_hash("hidden")[:9] not in str(seen)


def test_nodes_that_are_down_are_unknown_even_without_a_quorum(nodes):
    nodes[0].write_tokens(ADMIN, LEAVER)
    for node in nodes[1:]:
        node.kill()
    listing = listed(nodes[0], "leaver", code=4)
    assert where(listing) == [("leaver", ["n1"], [])]
    assert list(listing["unknown"]) == ["n2", "n3", "group1"]
    ended = raftq(nodes[0], "token", "list", "alice")
    assert ended.code == 4 and "no node has" not in ended.out
    assert get(nodes[0], "/page/tokens").json == {"notes": []}
    assert raftq(nodes[1], "token", "list").code == 4
    for node in nodes[1:]:
        node.start()
    wait_until(lambda: all(node.is_ready() for node in nodes), "the restart")


def test_a_released_node_is_unknown_and_one_without_a_file_accepts_everything(tmp_path):
    cluster = OwnTokensCluster(tmp_path)
    cluster.nodes[1:] = NodeProcess(cluster, 2), UpgradableNode(cluster, 3, unpack(RELEASES[-1]))
    with cluster:
        for node in cluster.nodes:
            listing = listed(node, code=4)
            assert where(listing) == [("admin", ["n1", "n2"], [])]
            assert (listing["without_tokens"], list(listing["unknown"])) == (["n2"], ["n3"])
        (note,) = doctor_notes(cluster.nodes[0])
        assert "n2 has no tokens file" in note["text"] and "n3" not in note["text"]


def test_a_cluster_without_tokens_has_no_note_but_no_token_counts_as_revoked(tmp_path):
    with LocalCluster(tmp_path, size=1) as cluster:
        assert not doctor_notes(cluster.nodes[0])
        assert listed(cluster.nodes[0], "alice", code=1)["without_tokens"] == ["n1"]
