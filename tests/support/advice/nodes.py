"""Commands, payments and restores on real nodes, for the tests that follow their advice."""

import json
import re
import shutil

from tests.support.real_nodes import clusters as command_line
from tests.support.real_nodes.nodes import wait_until

from raftq.client import Client


def offline(*words, fails=False):
    ended = command_line.raftq(*map(str, words))
    assert bool(ended.code) == fails, ended
    return ended.out + ended.err


def raftq(cluster, *words, fails=False):
    ended = command_line.raftq_inside(*map(str, words), RAFTQ_ADDRESSES=cluster.addresses)
    assert bool(ended.code) == fails, ended
    return ended.out + ended.err


def doctors_advice(addresses, containing):
    matches = []

    def has_advice():
        ended = command_line.raftq_inside("doctor", "--json", "--timeout", "1s", "-a", addresses)
        texts = map(json.loads, re.findall(r'"advice": ("(?:[^"\\]|\\.)*")', ended.out))
        matches.extend(text for text in texts if containing in text)
        return bool(matches)

    wait_until(has_advice, f"advice with {containing!r}", 60, 0.2)
    return matches[0]


def owe(ledger, cluster, payment, queue="pay"):
    ledger.owed.add(payment)
    with Client(cluster.addresses, timeout=60) as client:
        client.enqueue(queue, payment.encode())


def work(ledger, cluster, queue="pay"):
    with Client(cluster.addresses, timeout=60) as client:
        for lease in client.lease(queue, worker="w", count=100):
            ledger.paid[lease.payload.decode()] += 1
            client.ack(lease.token)


def start_error(node):
    node.log.write_text("")
    node.start()
    wait_until(lambda: not node.is_running, "the node to reject its directory")
    node.stop()
    return node.log.read_text()


def wipe(*nodes):
    for node in nodes:
        node.kill()
        shutil.rmtree(node.directory)


def restore_command(cluster, backup):
    members = ",".join(f"{node.id}={node.peer}" for node in cluster.nodes)
    return "restore", backup, "--cluster", members, "--node", f"n1={cluster.nodes[0].directory}"


def restore_only_node(cluster, backup, *options):
    wipe(*cluster.nodes)
    printed = offline(*restore_command(cluster, backup), *options)
    cluster.start()
    return printed


def restore_all_nodes(cluster, backup):
    cluster.kill_all()
    for node in cluster.nodes:
        shutil.rmtree(node.directory, ignore_errors=True)
    others = [x for node in cluster.nodes[1:] for x in ("--node", f"{node.id}={node.directory}")]
    offline(*restore_command(cluster, backup), *others)
    cluster.start()
