"""A token for some queues moves tasks only between those queues, on every route."""

import asyncio
import json
from contextlib import suppress
from functools import partial
from math import inf

import pytest
from tests.support.fakes.server_bench import serving

from raftq.client import AsyncClient
from raftq.protocol.auth.credentials import token_hash
from raftq.protocol.auth.grants import Grant
from raftq.protocol.commands import Enqueue, GroupSweep, Sweep
from raftq.protocol.errors import Forbidden
from raftq.protocol.fields import SweepAction
from raftq.protocol.options import NewTask, TaskFilter
from raftq.protocol.replies import Swept
from raftq.server.access.authentication import Access, TokenFile

TOKEN = "rq_" + "a" * 43
TASK_ID = (1).to_bytes(16)


async def move_natively(command, server, source, target):
    async with AsyncClient(f"127.0.0.1:{server.native_port}", token=TOKEN) as client:
        move = command(SweepAction.MOVE, TaskFilter(queue=source), to_queue=target)
        with suppress(Forbidden):
            await client._call(move, Swept, None)
            return True
    return False


async def move_over_http(server, source, target):
    body = json.dumps({"action": "move", "filter": {"queue": source}, "to_queue": target})
    head = f"POST /v1/sweeps HTTP/1.1\r\nAuthorization: Bearer {TOKEN}"
    status = (await server.http(head, body.encode())).split()[1]
    return {b"200": True, b"403": False}[status]


ROUTES = {
    "sweep": partial(move_natively, Sweep),
    "group sweep": partial(move_natively, GroupSweep),
    "http": move_over_http,
}


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    ("source", "target", "is_allowed"),
    [
        ("mail.new", "mail.old", True),
        ("mail.new", "pay", False),
        ("pay", "mail.old", False),
        (None, "mail.old", False),
    ],
)
def test_move_needs_both_queues_in_scope(tmp_path, route, source, target, is_allowed):
    (tmp_path / "tokens").write_text(Grant("mail", token_hash(TOKEN), queues=("mail.*",)).line)
    queue = source or "pay"

    async def run():
        async with serving(access=Access(TokenFile(tmp_path / "tokens"))) as server:
            await server.replica.propose(Enqueue(queue, [NewTask(TASK_ID, b"")]), inf)
            assert await ROUTES[route](server, source, target) == is_allowed
            return server.replica.machine.queue_of_task(TASK_ID)

    assert asyncio.run(run()) == (target if is_allowed else queue)
