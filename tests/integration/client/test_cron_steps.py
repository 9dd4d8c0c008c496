"""A cron step beyond its field's range is accepted with a warning on every route."""

import subprocess
import sys

import pytest

from raftq import App
from raftq.client import Client
from raftq.local_cluster import LocalCluster

HOURLY = "*/120 * * * *"


@pytest.mark.parametrize(
    "cron",
    [HOURLY, "5,0-59/61 * * * *", "0 */25 * * *", "0 0 */32 * *", "0 0 1 1/13 *", "0 0 * * */8"],
)
def test_app_warns_at_the_declaration(cron):
    with pytest.warns(UserWarning, match="step") as caught:
        App().schedule(cron)
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.filterwarnings("error")
def test_step_that_equals_the_range_causes_no_warning():
    App().schedule("*/60 */24 */31 */12 */7")


def test_client_and_commands_warn_once_and_store_the_schedule(tmp_path, monkeypatch):
    with LocalCluster(tmp_path, 1) as cluster, Client(cluster.addresses) as client:
        with pytest.warns(UserWarning, match="step"):
            client.set_schedule("a", "q", b"", cron=HOURLY)
        monkeypatch.setenv("RAFTQ_ADDRESSES", cluster.nodes[0].native)
        for words in ("schedule set b q x", "schedule next", "call c --queue q"):
            command = [sys.executable, "-m", "raftq", *words.split(), "--cron", HOURLY]
            ended = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
            assert ended.stderr.count("exceeds") == 1
        assert {client.schedule(name).schedule.cron for name in "abc"} == {HOURLY}
