import tempfile
from pathlib import Path

import pytest
from tests.hosts.sites import HEADINGS, Site


@pytest.fixture(params=HEADINGS, ids=["compose", "systemd"])
def site(request):
    # The tests' default, /dev/shm, does not allow programs on every system.
    with (
        tempfile.TemporaryDirectory(prefix="raftq-", dir="/tmp") as directory,
        Site(request.param, Path(directory)) as site,
    ):
        failures = request.session.testsfailed
        yield site
        if request.session.testsfailed > failures:
            for address, host in site.hosts.items():
                print(address, host.try_shell(f"{host.logs}\n{host.raftq} doctor 2>&1").stdout)
