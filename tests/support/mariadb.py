"""A fixture for a real MariaDB server on loopback. It skips if the server is not installed."""

import os
import shutil
import subprocess
from contextlib import suppress

import pytest
from tests.support.real_nodes.clusters import wait_until

from raftq.local_cluster import free_ports

_START_SECONDS = 120
_OPTIONS = [
    "--no-defaults",
    "--bind-address=127.0.0.1",
    "--socket=socket",
    "--skip-grant-tables",  # The server then needs no system tables, which are slow to create.
    "--secure-file-priv=.",
    "--innodb-log-file-size=8M",
    "--innodb-flush-log-at-trx-commit=0",
    "--debug-no-sync",
]


@pytest.fixture(scope="module")
def mariadb_url(tmp_path_factory):
    """The URL of an empty database, for SQLAlchemy."""
    program = shutil.which("mariadbd") or shutil.which("/usr/sbin/mariadbd")
    if program is None:
        pytest.skip("MariaDB is not installed; run `apt-get install mariadb-server-core`")
    data, (port,) = tmp_path_factory.mktemp("mariadb"), free_ports(1)
    command = [program, *_OPTIONS, f"--datadir={data}", f"--port={port}"]
    if os.geteuid() == 0:
        command.append("--user=root")
    with subprocess.Popen(command, cwd=data) as server:
        try:
            wait_until(lambda: _create_database(server, port), seconds=_START_SECONDS)
            yield f"mysql+pymysql://root@127.0.0.1:{port}/shop"
        finally:
            server.kill()


def _create_database(server, port):
    import pymysql  # `make test` does not install it.

    assert server.poll() is None, "MariaDB did not start"
    with suppress(pymysql.OperationalError), pymysql.connect(host="127.0.0.1", port=port) as db:
        db.query("CREATE DATABASE shop")
        return True
    return False
