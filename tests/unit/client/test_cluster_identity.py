"""A client reports when the addresses that it was given lead to different clusters."""

from types import SimpleNamespace

from raftq.client.transport.identity import ClusterIdentity

ADDRESS = ("127.0.0.1", 7601)


def test_change_of_the_cluster_is_logged_once_for_each_pair_of_clusters(caplog):
    identity, warnings = ClusterIdentity([ADDRESS]), []
    for cluster_id in ("", "a", "", "a", "b", "a", "b", "c"):
        identity.admit(ADDRESS, SimpleNamespace(group=0, cluster_id=cluster_id))
        warnings.append(len(caplog.records))
    assert warnings == [0, 0, 0, 0, 1, 1, 1, 2]
    assert identity.cluster_id == "c" and "c instead of b" in caplog.text
