"""Prints, as `[code, message, details]`, what this version makes of errors.

These are the errors that a single node never sends, built by the code that would send them, and
the error that a client receives from the node at `sys.argv[1]` for the task `sys.argv[2]`.
"""

import asyncio
import json
import sys
from importlib import import_module

from raftq.client import AsyncClient
from raftq.protocol.calls import TaskCall
from raftq.protocol.errors import NoLeader, RaftqError


def lookup(name, *modules):
    for module in modules:
        try:
            return getattr(import_module(f"raftq.{module}"), name)
        except ImportError, AttributeError:
            continue
    return None


def raised(function, *arguments):
    try:
        function(*arguments)
    except RaftqError as error:
        return [error.code, error.message, dict(error.facts)]
    raise AssertionError("no error")


async def ask_home(address, task_id):
    async with AsyncClient(address) as client:
        if hasattr(client, "groups"):  # Its `task` would follow the redirect.
            await client._transport.call(TaskCall(task_id), 30)
        else:
            await client.task(task_id)


decode_call = lookup("decode_call", "protocol.wire.codec", "protocol.codec")
timeout = lookup("_unknown", "server.retries", "server.service")(NoLeader("no leader"))
errors = {
    "unknown_call": raised(decode_call, b"\x91\x7f"),
    "timeout": [timeout.code, timeout.message, {}],
}
if text := lookup("_NEEDS_ALL_NODES", "server.admission"):
    errors["needs_upgrade"] = ["conflict", f"a spread queue {text}", {}]
if text := lookup("TAKES_NO_TASKS", "protocol.groups"):
    errors["group_closed"] = ["conflict", f"{text}: it is retired", {}]
errors["received"] = raised(asyncio.run, ask_home(sys.argv[1], bytes.fromhex(sys.argv[2])))
print(json.dumps(errors))
