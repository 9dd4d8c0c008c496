"""A deployment whose key file a release has read as one key, with its comment and line breaks."""

import subprocess
import sys
from contextlib import contextmanager

import pytest
from tests.integration.codecs.workers import SECONDS, waits_at
from tests.support.compatibility.released import FOURTH_COMMIT, unpack
from tests.support.real_nodes.clusters import ENVIRONMENT, wait_until
from tests.unit.app.test_encryption_keys import TEXTS, A, B

from raftq import App
from raftq.codecs import Encrypt
from raftq.local_cluster import LocalCluster

pytestmark = pytest.mark.slow
TEXT = f"# production\n{A}\n{B}\n"
SHOP = """
from raftq import App, current
from raftq.codecs import Encrypt

app = App(codecs=[Encrypt({keys})])

def record(text: str) -> str:
    with open("steps", "a") as file:
        file.write(text)
    return text

@app.durable(name="order", max_attempts=1)
def order(names: str) -> str:
    run, done = current(), ""
    for name in names:
        done += run.step(name, record, run.wait_signal(name, type=str).value)
    return done
"""


def test_verbatim_keys_are_those_of_the_release(tmp_path):
    program = tmp_path / "ids.py"
    program.write_text(f"from raftq.codecs import *\nprint([Encrypt(x).key_ids for x in {TEXTS}])")
    printed, _ = unpack(FOURTH_COMMIT).start(program).communicate(timeout=SECONDS)
    assert printed.strip() == str([Encrypt(Encrypt.verbatim(text)).key_ids for text in TEXTS])


@pytest.mark.extended
def test_a_task_survives_an_upgrade_a_rollback_and_a_rotation(tmp_path):
    released = ["-S"], dict(unpack(FOURTH_COMMIT).environment), repr(TEXT)
    upgraded = [], {}, repr(TEXT)
    rotated = [], {}, f"[{A!r}, *Encrypt.verbatim({TEXT!r})]"

    @contextmanager
    def running(version, *arguments):
        flags, variables, keys = version
        (tmp_path / "shop.py").write_text(SHOP.format(keys=keys))
        environment = ENVIRONMENT | variables | {"RAFTQ_ADDRESSES": cluster.addresses}
        command = [sys.executable, *flags, *arguments]
        with subprocess.Popen(command, cwd=tmp_path, env=environment) as process:
            try:
                yield process
            finally:
                process.terminate()

    worker = "-m", "raftq.cli.main", "worker", "shop:app"
    enqueue = "import shop; assert shop.order.options(id='17').enqueue('abcd').created == {}"
    with (
        LocalCluster(tmp_path / "nodes", 1) as cluster,
        App(cluster.addresses, codecs=[Encrypt([*Encrypt.verbatim(TEXT), A])]) as app,
    ):
        for version in (upgraded, released, rotated):
            with running(version, "-c", enqueue.format(version is upgraded)) as producer:
                assert producer.wait(SECONDS) == 0
        job = app.job("17")
        for version, name, later in zip((released, upgraded, released), "abc", "bcd", strict=True):
            job.signal(name, name)
            with running(version, *worker):
                wait_until(lambda later=later: waits_at(job, f"signal:{later}"), SECONDS)
        job.signal("d", "d")
        with running(rotated, *worker):
            assert job.result(SECONDS) == (tmp_path / "steps").read_text() == "abcd"
