"""The parameter names in a payload do not disturb a release that does not know them."""

import os
import sys
from uuid import uuid4

from tests.support.compatibility import released
from tests.support.fork_server import Program
from tests.support.real_nodes.history import found
from tests.support.real_nodes.nodes import call

from raftq import App
from raftq.local_cluster import LocalCluster

RELEASED_PROGRAM = """
import sys
from raftq import App

app = App(sys.argv[1])

@app.task(name="ship")
def ship(number: int) -> None: ...

print(ship.options(id=sys.argv[2]).enqueue(17).created)
ship.options(id=sys.argv[3]).enqueue(170)
with app.new_client() as client:
    for lease in client.lease("default", worker="old", count=1):
        print(app.read(lease.payload).args)
        client.ack(lease.token)
"""
SHOP = """
from raftq import App

app = App()

@app.task(name="ship")
def ship(order: int) -> None: ...
"""


def test_a_release_reads_and_repeats_a_call_that_is_found_by_its_parameter(tmp_path):
    release = released.unpack(released.THIRD_COMMIT)
    program, second = tmp_path / "producer.py", uuid4()
    program.write_text(RELEASED_PROGRAM)
    with LocalCluster(tmp_path / "nodes", size=1) as cluster:
        app = App(cluster.addresses)

        @app.task(name="ship")
        def ship(order: int) -> None: ...

        first = ship.enqueue(17).id  # The id of any call can be used to repeat it.
        assert not ship.options(id=first).enqueue(17).created
        with release.start(program, cluster.addresses, str(first), str(second)) as process:
            assert process.communicate(timeout=120)[0].split() == ["False", "[17]"]
        assert not ship.options(id=second).enqueue(170).created
        waiting = ship.enqueue(order=17)

        with app.new_client() as client:
            for text in ("order 17", "order=17", "17"):
                assert [each.uuid for each in found(client, text)] == [waiting.id, first]
            assert [each.uuid for each in found(client, "170")] == [second]
        tasks = call(cluster.nodes[0], "GET", "/v1/search?text=order%3D17").json["tasks"]
        assert [(each["call"], each["state"]) for each in tasks] == [
            ("ship(order=17)", "ready"),
            ("ship(17)", "done"),
        ]
        app.close()


def test_a_call_that_a_release_has_scheduled_can_be_scheduled_again(tmp_path):
    release = released.unpack(released.THIRD_COMMIT)
    (tmp_path / "shop.py").write_text(SHOP)
    with LocalCluster(tmp_path / "nodes", size=1) as cluster:

        def schedule(order, *flags, **environment):
            command = [sys.executable, *flags, "-m", "raftq", "call", "ship", order, "--every=1h"]
            command += ["--app", "shop:app", "--address", cluster.addresses]
            environment = os.environ | environment
            return Program.run(command, cwd=tmp_path, env=environment, timeout=120, check=False)

        assert schedule("17", "-S", **release.environment).returncode == 0
        assert schedule("17").returncode == 0
        assert schedule("18").returncode == 6
