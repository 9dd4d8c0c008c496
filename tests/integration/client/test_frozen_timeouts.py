"""The timeouts of blocking calls expire although a test has frozen the clock."""

from datetime import UTC, datetime, timedelta

import pytest
from freezegun import freeze_time

from raftq import App, OutcomeUnknown, ResultTimeout, UnavailableError
from raftq.local_cluster import LocalCluster


def test_a_frozen_clock_does_not_hang_the_client(tmp_path):
    with LocalCluster(tmp_path, size=1) as cluster, App(cluster.addresses) as app:

        @app.task
        def remind(at: datetime) -> None: ...

        remind.enqueue(datetime.now(UTC))
        with freeze_time(datetime.now(UTC) + timedelta(days=1)):
            now = datetime.now(UTC)
            job = remind.options(not_before=now).enqueue(now)
            assert job.status().state == "scheduled"
            with pytest.raises(ResultTimeout):
                job.result("50ms")
            cluster.kill_all()
            with (
                app.new_client("frozen") as client,
                pytest.raises((UnavailableError, OutcomeUnknown)),
            ):
                client.task(job.id, timeout=0.2)
