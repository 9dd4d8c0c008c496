"""The errors and remedies that an operator gets when a real cluster is misconfigured or failing."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from tests.support.fork_server import Program
from tests.support.real_nodes import nodes
from tests.support.real_nodes.clusters import raftq, raftq_inside
from tests.support.real_nodes.nodes import follower_of, state_hash
from tests.support.real_nodes.secured import SecuredCluster
from tests.support.real_nodes.shells import Terminal
from tests.support.tls.certified import Authority

from raftq.client import Client
from raftq.local_cluster import LocalCluster, NodeProcess, free_ports
from raftq.storage.data_dir import IDENTITY_NAME, read_identity


@pytest.fixture
def three(tmp_path):
    with LocalCluster(tmp_path) as cluster:
        yield cluster
        cluster.kill_all()


def run(cluster, line, code=0, **environment):
    ended = raftq_inside(*shlex.split(line), **{"RAFTQ_ADDRESSES": cluster.addresses} | environment)
    assert code in (None, ended.code), ended
    return ended.out + ended.err


def wait_until(condition):
    """Poll slowly, because most conditions run `raftq doctor`."""
    nodes.wait_until(condition, "the diagnosis", 60, 0.2)


def failed_start(node, **environment):
    ended = Program.run(
        node.command(), env=node.environment() | environment, capture_output=True, timeout=30
    )
    return ended.returncode, ended.stderr.decode()


MAIN = "from raftq.node.main import main; main()"
COMMANDS = ["enqueue q x", "task list", "queue pause q", "queue purge q -y", "worker list"]


@pytest.mark.parametrize("state", ["dead", "frozen", "on probation"])
def test_no_command_waits_for_an_unusable_node(three, state, monkeypatch):
    # A backup may still try the frozen node first, and continues with another after this time.
    monkeypatch.setattr("raftq.cli.backups.download._READ_TIMEOUT_SECONDS", 3.0)
    leader, node = three.wait_leader(), follower_of(three)
    (other,) = set(three.nodes) - {leader, node}
    if state == "frozen":
        node.send(signal.SIGSTOP)
    else:
        node.kill()
    if state == "on probation":
        shutil.rmtree(node.directory)
        node.start()
    code = {"dead": "away", "frozen": "silent", "on probation": "trouble"}[state]
    wait_until(lambda: code in [each["code"] for each in leader.view()["findings"]])

    at_leader = f"-a {leader.native} --timeout 1h"  # A command that waits would hang.
    output = run(three, f"cluster transfer-leader {node.id} {at_leader}", code=6)
    assert f"{node.id} cannot" in output and f"{leader.id} still leads" in output
    assert "no majority" in run(three, f"cluster remove {other.id} {at_leader}", code=6)
    assert node.id in run(three, "doctor", code=1)
    for line in [*COMMANDS, f"backup {three.directory}/saved", "cluster transfer-leader"]:
        run(three, line)


def test_without_a_majority_the_command_to_retry_is_printed(three):
    leader = three.wait_leader()
    others = set(three.nodes) - {leader}
    assert "nosuch is not a member; the members are n1, n2, n3" in run(
        three, "cluster remove nosuch", 3
    )
    run(three, "cluster remove nosuch --if-member")
    for node in others:
        node.send(signal.SIGSTOP)
    output = run(three, f"enqueue q 'a b' --timeout 3s -a {leader.native}", code=124)
    for node in others:
        node.send(signal.SIGCONT)
    three.wait_ready()
    (again,) = re.findall("    raftq (.*)", output)
    assert again.split()[-1] in run(three, again)
    assert run(three, "task list --count") == "1\n"


def test_founding_is_logged_and_a_node_that_ran_before_does_not_found_again(tmp_path):
    started = tmp_path / "started"
    with LocalCluster(tmp_path, 1, settings={"started-file": str(started)}) as cluster:
        (node,) = cluster.nodes
        assert "created empty" in run(cluster, "cluster status")
    assert "founding_new_cluster" in node.log.read_text()
    node.directory.rename(tmp_path / "unmounted")
    code, output = failed_start(node)
    assert code == 4 and "mounted" in output and not node.directory.exists()
    started.unlink()
    assert failed_start(node, RAFTQ_EXPECT_DATA="true")[0] == 4
    (tmp_path / "unmounted").rename(node.directory)
    cluster.settings["expect-data"] = "true"
    with cluster:
        assert "created empty" not in run(cluster, "cluster status")


@pytest.mark.skipif(os.geteuid() != 0, reason="it takes root to be two users")
@pytest.mark.parametrize("of_root", ["", "lock", "vote", "journal"])
def test_files_owned_by_root_are_reported_with_a_chown_command(of_root):
    with tempfile.TemporaryDirectory() as directory:
        with LocalCluster(Path(directory), 1) as cluster:
            (node,) = cluster.nodes
        subprocess.run(["chown", "-R", "nobody", directory], check=True)
        subprocess.run(["chown", "-R", "root", node.directory / of_root], check=True)
        # The user changes after the imports, because others may be unable to read this checkout.
        cluster.program = (
            "-c",
            "import os, sys, raftq.node.main as node; read = node.read_config(sys.argv[1:], {});"
            "node.read_config = lambda *_: read; os.setuid(65534); node.main()",
        )
        code, output = failed_start(node)
    assert code == 4 and "Traceback" not in output
    assert "belongs to root" in output and f"`chown -R nobody {node.directory}`" in output


def test_a_mistyped_variable_is_rejected_but_those_of_other_programs_are_not(tmp_path):
    (node,) = LocalCluster(tmp_path, 1).nodes
    code, output = failed_start(node, RAFTQ_SNAPSHOT_ENTRYS="5")
    assert code == 2 and "did you mean RAFTQ_SNAPSHOT_ENTRIES" in output
    others = ["RAFTQ_TOKEN_FILE", "RAFTQ_PORT_7601_TCP", "RAFTQ_NODES_SERVICE_HOST", "RAFTQ_TEAM"]
    code, output = failed_start(node, RAFTQ_EXPECT_DATA="true", **dict.fromkeys(others, "x"))
    assert code == 4 and [name for name in others if name in output] == ["RAFTQ_TEAM"]


def test_a_long_purge_shows_progress_and_reports_what_is_left(tmp_path):
    with LocalCluster(tmp_path, 1) as cluster, Client(cluster.addresses) as client:
        for _ in range(50):
            client.enqueue_many("q", [b"x"] * 1_000)
        with Terminal("queue", "purge", "q", "-y", "-a", cluster.addresses) as terminal:
            terminal.expect("of 50,000 cancelled")
            terminal.interrupt()
            assert terminal.wait() == 130
        left = int(re.search("about (.*) left", terminal.output)[1].replace(",", ""))
        assert 0 <= left - client.queue("q").counts["ready"] <= 200


def test_the_log_can_be_rotated_and_no_common_signal_kills(tmp_path):
    log = tmp_path / "raftq.log"
    with LocalCluster(tmp_path, 1, settings={"log-file": str(log)}) as cluster:
        (node,) = cluster.nodes
        rotated = log.rename(tmp_path / "raftq.log.1")
        for number in (signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP, signal.SIGPIPE):
            node.send(number)
            assert node.is_ready()
        node.send(signal.SIGQUIT)
        assert node.process.wait(20) == 0
    assert "node_started" in rotated.read_text() and "node_drained" in log.read_text()


def expired_copy_of_ca(authority):
    """Return a CA file with which a client finds the nodes' certificate chains expired."""
    ca = x509.load_pem_x509_certificate(authority.ca.read_bytes())
    key = serialization.load_pem_private_key(authority._identity.key, password=None)
    start = authority.now.replace(tzinfo=None)
    names, validity = (ca.issuer, ca.subject), (start, start + timedelta(days=1))
    copy = x509.CertificateBuilder(*names, ca.public_key(), 1, *validity, list(ca.extensions))
    file = authority.directory / "expired.crt"
    file.write_bytes(copy.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
    return file


def test_each_unreachable_node_is_reported_with_its_reason(tmp_path):
    cluster, authority = SecuredCluster(tmp_path), Authority(tmp_path / "other", age_days=30)
    authority.now += timedelta(hours=1)  # What is left of the certificates' 30 days.
    for node in cluster.nodes:
        authority.issue(node.id)
    shutil.copytree(authority.directory, cluster.certs, dirs_exist_ok=True)
    with cluster:
        assert "expires in" in run(cluster, "doctor", 1, **cluster.variables)
        cluster.nodes[2].kill()
        variables = cluster.variables | {"RAFTQ_TLS_CA": str(expired_copy_of_ca(authority))}
        for line in ("cluster status --timeout 3s", "doctor"):
            output = run(cluster, line, 4, **variables)
            for node, reason in zip(cluster.nodes, ["expired", "expired", "refused"], strict=True):
                assert re.search(f"{node.native}.*{reason}", output), output


def test_each_command_reads_the_config_file_and_reports_a_wrong_token(tmp_path, monkeypatch):
    with SecuredCluster(tmp_path) as cluster:
        monkeypatch.chdir(tmp_path)
        Path("token").write_text(cluster.token)
        Path("raftq.toml").write_text(f'tls_ca = "{cluster.ca}"\ntoken_file = "token"')
        assert raftq("node", "ready", "--http", cluster.nodes[0].http).code == 0
        for line in [*COMMANDS, "cluster status", "call f -q q", "backup saved --overwrite"]:
            run(cluster, line)
            assert "token is not known" in run(cluster, line, code=5, RAFTQ_TOKEN="rq_wrong")
        assert run(cluster, "doctor", 4, RAFTQ_TOKEN="rq_wrong").count("token is not known") == 3


def has_logged_all_directories(cluster):
    """Return whether the log has the member list with the ids of the data directories."""
    files = [node.directory / IDENTITY_NAME for node in cluster.nodes]
    ids = [read_identity(file, file.read_bytes()).directory_id for file in files]
    segments = cluster.nodes[0].directory.glob("journal/*")
    journal = b"".join(segment.read_bytes() for segment in segments)
    return all(id_ and id_.encode() in journal for id_ in ids)


def test_after_all_addresses_change_status_is_correct_and_the_advice_of_doctor_works(three):
    listed = f"n1={three.nodes[0].peer}"
    run(three, "enqueue q x --delay 1h")
    wait_until(lambda: has_logged_all_directories(three))
    state_hash(three)
    three.stop()
    with LocalCluster(three.directory) as moved:
        peers = [node.peer for node in moved.nodes]
        wait_until(lambda: [x["peer_address"] for x in moved.nodes[0].view()["nodes"]] == peers)
        assert re.search(f"cluster_setting_differs.*{listed}", moved.nodes[0].log.read_text())
        for line in re.findall("`raftq (cluster add .*)`", run(moved, "doctor", code=1)):
            run(moved, line)
        wait_until(lambda: json.loads(run(moved, "doctor --json", None))["is_well"])


def test_a_cluster_time_that_is_a_day_ahead_is_reported_and_reset(tmp_path):
    wrong = "import time; real = time.time_ns; time.time_ns = lambda: real() + 86_400 * 10**9"
    with LocalCluster(tmp_path, program=("-c", f"{wrong}\n{MAIN}")) as cluster:
        task = run(cluster, "enqueue q x --delay 1h").strip()
    cluster.program = ("-c", MAIN)
    with cluster:
        wait_until(lambda: "`raftq cluster reset-time`" in run(cluster, "doctor", None))
        # Just after the start, the two followers may not have connected to each other yet.
        wait_until(lambda: "cannot reach each other" not in run(cluster, "doctor", None))
        assert b"\nraftq_time_ahead_seconds 86" in cluster.wait_leader().get("/metrics")[1]
        run(cluster, "cluster reset-time")
        assert "all is well" in run(cluster, "doctor")
        assert re.search(r"\(in 5\dm", run(cluster, f"status {task}"))


def test_no_command_waits_for_a_node_whose_disk_hangs(tmp_path):
    hanging = (
        "import os, time; real = os.fdatasync\n"
        "def sync(file):\n"
        f"    while os.path.exists(f'{tmp_path}/{{os.getpid()}}'): time.sleep(0.05)\n"
        "    real(file)\n"
        "os.fdatasync = sync"
    )
    with LocalCluster(tmp_path, program=("-c", f"{hanging}\n{MAIN}")) as cluster:
        node = follower_of(cluster)
        run(cluster, "enqueue q x")
        state_hash(cluster)  # While a cluster is founded, nodes also sync on their loops.
        (hangs := tmp_path / str(node.process.pid)).touch()
        for line in COMMANDS:
            run(cluster, line)
        wait_until(lambda: f"{node.id}: its disk does not answer" in run(cluster, "doctor", None))
        assert "still leads" in run(cluster, f"cluster transfer-leader {node.id}", code=6)
        hangs.unlink()


def test_the_steps_of_the_manual_fail_no_call_of_a_busy_producer(three):
    def produce():
        with Client(three.addresses) as client:
            ticks = iter(lambda: stop.wait(0.02), True)
            return sum(client.enqueue("q", b"x").created for _ in ticks)

    def is_well():
        return "all is well" in run(three, "doctor", None)

    run(three, "queue pause q --create")  # Otherwise `doctor` soon reports that it has no worker.
    stop = threading.Event()
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        stack.callback(stop.set)
        accepted = pool.submit(produce)
        three.ports["n4"], three.settings["join"] = free_ports(3), "true"
        three.nodes.append(new := NodeProcess(three, 4))
        new.start()
        run(three, f"cluster add n4 {new.peer}")
        wait_until(lambda: is_well() and "learner" not in run(three, "cluster status"))
        run(three, "cluster transfer-leader n4")
        run(three, "cluster remove n4")
        assert new.process.wait(20) == 6
        del three.nodes[3], three.settings["join"]
        for node in three.nodes:
            assert node.stop() == 0
            node.start()
            three.wait_ready()
        run(three, f"backup {three.directory}/saved")
        assert raftq("backup", "verify", f"{three.directory}/saved").code == 0
        wait_until(is_well)
    assert int(run(three, "task list --count")) == accepted.result() > 0


def test_nodes_of_two_clusters_are_distinguished(tmp_path):
    with LocalCluster(tmp_path / "a", 1) as one, LocalCluster(tmp_path / "b", 1) as other:
        for each in (one, other):
            run(each, "enqueue q x")
        assert "different clusters" in run(one, f"doctor -a {one.addresses},{other.addresses}", 1)
