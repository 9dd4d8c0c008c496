"""A worker marks only what the producer has not, and runs no call that would stay readable."""

import asyncio
from types import SimpleNamespace

import pytest

from raftq import App, Secret
from raftq.app.execution.outcomes import RequeueTask
from raftq.app.execution.run import Run
from raftq.protocol.errors import CommitTimeout, LeaseLost, NoLeader
from raftq.protocol.wire.envelope import call_of, call_payload
from raftq.worker.loop.secret_marks import mark_secrets, unmarked_places


@App().task(name="f")
def declared(user: str, password: Secret[str]) -> None: ...


@App().task(name="f")
def other_version(user: str, password: str, realm: str = "") -> None: ...


@pytest.mark.parametrize(
    ("payload", "places"),
    [
        (declared._payload(("ada", "x"), {}, {}), []),
        (declared._payload(("x",), {}, {}, takes=0), []),
        (call_payload("f", ["ada", "x"], {}, secret=[1]), []),
        (other_version._payload(("x",), {}, {}, takes=0), [0]),
        (other_version._payload(("ada", "x"), {"realm": "eu"}, {}), [1]),
    ],
)
def test_only_unmarked_secrets_need_a_request(payload, places):
    assert unmarked_places(declared._arguments, call_of(payload)) == places


@pytest.mark.parametrize("error", [LeaseLost, NoLeader, CommitTimeout])
def test_a_call_whose_marks_were_not_committed_is_requeued(error):
    async def fail(*_):
        raise error("failed")

    client, run = SimpleNamespace(_mark_secrets=fail), Run(bytes(16), "q", 1, 1, b"")
    with pytest.raises(RequeueTask):
        asyncio.run(mark_secrets(client, run, [1]))
