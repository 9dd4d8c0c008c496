"""`raftq doctor` notes a schedule that keeps skipping, without failing."""

from tests.support.real_nodes.clusters import raftq_inside
from tests.support.real_nodes.nodes import wait_until

from raftq.client import Client
from raftq.local_cluster import LocalCluster

EARLY_NOTE = """
from raftq.server.monitoring import skipping_schedules
skipping_schedules._STREAK_MS_MIN = 0
from raftq.node.main import main
main()
"""


def test_doctor_notes_a_schedule_until_its_last_task_has_finished(tmp_path):
    cluster = LocalCluster(tmp_path, 1, program=("-c", EARLY_NOTE))
    with cluster, Client(cluster.addresses) as client:
        client.set_schedule("settle", "bank", b"x", every="1s", overlap="skip")
        (leased,) = client.lease("bank", worker="w", wait=30, lease="1h")
        wait_until(lambda: client.findings().notes, "the note", 60, pause_seconds=0.2)
        doctor = raftq_inside("doctor", "-a", cluster.addresses)
        assert doctor.code == 0 and "all is well" in doctor.out
        assert "settle" in doctor.out and str(leased.uuid) in doctor.out

        client.ack(leased.token)
        assert client.findings().notes == []
