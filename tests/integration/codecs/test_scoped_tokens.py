"""Codecs and SQL steps in both groups of an installation, with tokens for only some queues."""

import sqlite3
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from tests.integration.codecs import scoped_shop
from tests.integration.codecs.test_secrecy import files_with
from tests.integration.codecs.workers import SECONDS
from tests.integration.groups.test_group_workers import SecuredGroup
from tests.integration.worker.command import WorkerCommand
from tests.support.apps.encoded_tasks import MARKER, NEW_KEY, OLD_KEY
from tests.support.documentation.manual import ROOT
from tests.support.real_nodes.clusters import ENVIRONMENT
from tests.support.real_nodes.secured import make_certificates, token_line

from raftq import Client
from raftq.app.tasks.placement import placed
from raftq.protocol.errors import Conflict, Forbidden
from raftq.protocol.placement import spread_group

LARGE = MARKER * 100
GRANTS = {"admin": "", "work": ":role=work:queue=shop.*", "produce": ":role=produce:queue=shop.*"}


def test_scoped_tokens_suffice_for_codecs_and_sql_steps_in_every_group(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    make_certificates(tmp_path / "certs", "n1")
    Path("tokens").write_text(
        "".join(f"{token_line(x, x)}{grant}\n" for x, grant in GRANTS.items())
    )
    with ExitStack() as stack:
        database = stack.enter_context(closing(sqlite3.connect("shop.db")))
        database.execute("CREATE TABLE entries (text TEXT)")
        home, extra = (stack.enter_context(SecuredGroup(tmp_path / x)) for x in ("g0", "g1"))
        access = {"tls_ca": str(home.ca), "timeout": SECONDS}
        with Client(home.addresses, token="admin", **access) as admin:
            admin.spread_queue(scoped_shop.QUEUE)
            admin.add_group(extra.addresses)
        variables = {"PYTHONPATH": str(ROOT), "RAFTQ_TOKEN": "work", "RAFTQ_TLS_CA": str(home.ca)}
        for name, value in variables.items():
            monkeypatch.setitem(ENVIRONMENT, name, value)
        worker = WorkerCommand(tmp_path, home.addresses)
        stack.callback(worker.end)
        worker.start(f"{scoped_shop.__name__}:app", "--children=1")
        app, rotated = (
            stack.enter_context(scoped_shop.build(keys, home.addresses, token="produce", **access))
            for keys in ([OLD_KEY], [NEW_KEY, OLD_KEY])
        )

        for group, execution in [(0, "thread"), (1, "thread"), (1, "process")]:
            with placed(group):
                draft = app.tasks[execution].draft(LARGE)
            assert spread_group(draft.id.bytes) == group
            job = draft.enqueue()
            job.signal("approve", LARGE, idempotency_key="approval")
            assert job.result(SECONDS) == f"{LARGE}declined{LARGE.upper()}{LARGE}"
            job.signal("approve", LARGE, idempotency_key="approval")
            repeated = rotated.tasks[execution].options(id=job.id)
            assert not repeated.enqueue(LARGE).created
            with pytest.raises(Conflict):
                repeated.enqueue("another argument")
            with pytest.raises(Forbidden):
                job.erase()
            assert rotated.job(job.id).result(SECONDS) == job.result()

        assert database.execute("SELECT text FROM entries").fetchall() == [(LARGE,)] * 3
        assert files_with(MARKER, *map(Path, ("g0", "g1", "store"))) == set()
