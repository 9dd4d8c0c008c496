"""The floor: the least that a replicated, fsynced write costs in Python on this machine.

There are three asyncio processes and a blocking caller, without Raft and without a queue. The
leader sends a record to both followers, and each process appends it to a growing file and fsyncs.
The caller receives its response when the leader and one follower have the record.

Running this measures one round.
"""

import asyncio
import multiprocessing
import os
import socket
from contextlib import ExitStack
from pathlib import Path

from tests.peers.measuring import Setup, Tally, time_calls
from tests.peers.slices import report, slices

RECORD_BYTES = 320
"""About the size of a log entry with a payload of 256 bytes."""
RECEIVE_BYTES = 65_536


def follow(leader: socket.socket, path: Path) -> None:
    log = os.open(path, os.O_RDWR | os.O_CREAT)

    def on_records() -> None:
        records = leader.recv(RECEIVE_BYTES)
        os.write(log, records)
        os.fdatasync(log)
        leader.send(b"k" * (len(records) // RECORD_BYTES))

    loop = asyncio.new_event_loop()
    loop.add_reader(leader, on_records)
    loop.run_forever()


def lead(caller: socket.socket, followers: list[socket.socket], path: Path) -> None:
    log = os.open(path, os.O_RDWR | os.O_CREAT)
    acked, committed = dict.fromkeys(followers, 0), 0

    def on_request() -> None:
        record = caller.recv(RECEIVE_BYTES)
        for follower in followers:
            follower.send(record)
        os.write(log, record)
        os.fdatasync(log)

    def on_acks(follower: socket.socket) -> None:
        nonlocal committed
        acked[follower] += len(follower.recv(RECEIVE_BYTES))
        if acked[follower] > committed:
            committed = acked[follower]
            caller.send(b"k")

    loop = asyncio.new_event_loop()
    loop.add_reader(caller, on_request)
    for follower in followers:
        loop.add_reader(follower, on_acks, follower)
    loop.run_forever()


def tcp_pair() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        pair = socket.create_connection(server.getsockname()), server.accept()[0]
    for end in pair:
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return pair


def measure(setup: Setup) -> dict[str, float]:
    (to_leader, to_caller), (to_first, first), (to_second, second) = (tcp_pair() for _ in range(3))

    def write() -> None:
        to_leader.send(os.urandom(RECORD_BYTES))
        to_leader.recv(1)

    tally, directory = Tally(), setup.directory
    with ExitStack() as stack:
        for role, *arguments in (
            (lead, to_caller, [to_first, to_second], Path(directory, "leader")),
            (follow, first, Path(directory, "first")),
            (follow, second, Path(directory, "second")),
        ):
            server = multiprocessing.get_context("fork").Process(target=role, args=arguments)
            server.start()
            stack.callback(server.join)
            stack.callback(server.kill)
        for _ in slices(2 * setup.slices):  # It runs alongside both rows of `single_calls`.
            tally.add_durations("floor", time_calls(write, setup.seconds))
    return tally.rows()


if __name__ == "__main__":
    report(measure(Setup.from_environment()))
