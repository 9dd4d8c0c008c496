"""An unresponsive DNS server delays only the calls that need it."""

import asyncio
import socket
import subprocess
import threading
from collections.abc import Generator
from typing import Any

import pytest
from tests.support.strict_python import STRICT_PYTHON, problems

from raftq.client import AsyncClient, Client, NoLeader

PROGRAM = """
import asyncio, socket, sys, threading, time
from raftq.client import AsyncClient, Client, RaftqError

asked = threading.Event()

def silent(*_, **__):
    asked.set()
    time.sleep(3_600)

socket.getaddrinfo = silent

async def call():
    async with AsyncClient("node.example", timeout=0.1) as client:
        await client.cluster()

async def follow():
    async with AsyncClient("node.example", timeout=0.1) as client:
        await anext(client.events())

def block():
    with Client("node.example", timeout=0.1) as client:
        client.cluster()

for use in (lambda: asyncio.run(call()), lambda: asyncio.run(follow()), block):
    asked.clear()
    try:
        use()
    except RaftqError as error:
        print(error.code, asked.wait(30))
"""


def test_exit_does_not_wait_for_a_dns_lookup() -> None:
    ended = subprocess.run(
        [*STRICT_PYTHON, "-c", PROGRAM],
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert (ended.stdout, problems(ended.stderr)) == ("no_leader True\n" * 3, "")


class FakeResolver:
    """A DNS server that responds on demand."""

    def __init__(self) -> None:
        self.asked = 0
        self.answers = threading.Event()

    def __call__(self, *_: Any, **__: Any) -> object:
        self.asked += 1
        self.answers.wait()
        raise socket.gaierror(-2, "Name or service not known")


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Generator[FakeResolver]:
    names = FakeResolver()
    monkeypatch.setattr(socket, "getaddrinfo", names)
    yield names
    names.answers.set()


def test_a_client_closes_while_a_name_is_looked_up(names: FakeResolver) -> None:
    client = Client("node.example", timeout=0.1)
    with pytest.raises(NoLeader, match="no answer"):
        client.cluster()
    client.close()
    assert names.asked == 1


def test_concurrent_lookups_of_a_name_are_shared(names: FakeResolver) -> None:
    async def main() -> None:
        async with AsyncClient("node.example", timeout=2.5) as client:
            with pytest.raises(NoLeader):
                await client.cluster()
            assert names.asked == 1
            names.answers.set()
            with pytest.raises(NoLeader, match="not known"):
                await client.cluster()

    asyncio.run(main())
