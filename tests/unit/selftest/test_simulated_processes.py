"""Simulated time, processes and connections follow their fault models."""

import asyncio
import gc

import pytest
from tornado.iostream import StreamClosedError

from raftq.selftest.simulation.environment.event_loop import (
    SimClock,
    SimProcess,
    World,
    new_process,
)
from raftq.selftest.simulation.environment.network import HostNetwork, SimNetwork, SimStream


def _process(world: World, network: SimNetwork, name: str) -> SimProcess:
    network.hosts_up.add(name)
    return new_process(world, name, SimClock(world, name, 0.0), HostNetwork(network, name))


class Pair:
    """Two machines with one connection: `left` dialled, `right` accepted."""

    def __init__(self, seed: str = "pair") -> None:
        self.world = World(seed)
        self.network = SimNetwork(self.world)
        self.left_process = _process(self.world, self.network, "left")
        self.right_process = _process(self.world, self.network, "right")
        accepted: list[SimStream] = []
        self.network.listen(("right", 1), self.right_process, accepted.append)
        end = self.network.open(self.left_process, "left", ("right", 1))
        self.left = SimStream(end)
        self.world.run(0.01)
        self.right = accepted[0]

    def received(self) -> bytes:
        """Return what has arrived on the right so far."""
        reading = self.right.read_bytes(1_000_000, partial=True)
        self.world.run(self.world.now + 0.001)
        if not reading.done():
            reading.cancel()
            return b""
        return b"" if reading.exception() else reading.result()


def test_timers_fire_by_due_time_then_in_scheduling_order() -> None:
    world = World("timers")
    process = _process(world, SimNetwork(world), "a")
    order: list[str] = []
    process.call_later(0.2, order.append, "late")
    process.call_later(0.1, order.append, "first")
    process.call_later(0.1, order.append, "second")
    world.run(1.0)
    assert order == ["first", "second", "late"]
    assert world.now == 1.0


def test_a_cancelled_callback_is_not_called() -> None:
    world = World("cancel")
    process = _process(world, SimNetwork(world), "a")
    called: list[str] = []
    soon = process.call_soon(called.append, "soon")
    later = process.call_later(0.1, called.append, "later")
    process.call_later(0.2, called.append, "kept")
    soon.cancel()
    world.run(0.05)
    later.cancel()
    world.run(1.0)
    assert called == ["kept"]
    assert soon.cancelled() and later.cancelled()


def test_callback_error_is_reported_and_the_next_callback_runs() -> None:
    world = World("error")
    process = _process(world, SimNetwork(world), "a")
    reported: list[str] = []
    process.on_error = reported.append
    called: list[str] = []
    process.call_soon(called.remove, "nothing")
    process.call_soon(called.append, "next")
    world.run(1.0)
    assert reported == ["in list.remove: ValueError: list.remove(x): x not in list"]
    assert called == ["next"]


def test_a_paused_process_runs_nothing_and_catches_up_in_order() -> None:
    world = World("pause")
    process = _process(world, SimNetwork(world), "a")
    order: list[int] = []
    for number in range(3):
        process.call_later(0.1 * (number + 1), order.append, number)
    process.pause()
    world.run(1.0)
    assert order == []
    process.resume()
    world.run(1.1)
    assert order == [0, 1, 2]


def test_a_killed_process_never_runs_again() -> None:
    world = World("kill")
    process = _process(world, SimNetwork(world), "a")
    ran: list[str] = []

    async def live() -> None:
        try:
            await asyncio.sleep(0.5)
            ran.append("woke")
        finally:
            ran.append("ended")

    process.call_soon(process.create_task, live())
    world.run(0.1)
    process.kill()
    world.run(2.0)
    assert ran == []
    world.end()
    assert ran == ["ended"]  # The coroutine is closed when the world ends.


def test_clocks_run_at_their_own_rate() -> None:
    world = World("drift")
    network = SimNetwork(world)
    processes = [
        new_process(world, name, SimClock(world, name, 0.02), HostNetwork(network, name))
        for name in "abcdef"
    ]
    before = [process.time() for process in processes]
    world.run(100.0)
    passed = [process.time() - start for process, start in zip(processes, before, strict=True)]
    assert all(98.0 <= seconds <= 102.0 for seconds in passed)
    assert len(set(passed)) == len(processes)


def test_write_after_a_stall_does_not_arrive_before_the_stall_ends() -> None:
    pair = Pair()

    def stall() -> None:
        pair.left_process.spent += 1.0

    pair.left_process.call_soon(stall)
    pair.left_process.call_soon(pair.left.write, b"late")
    pair.world.run(0.9)
    assert pair.received() == b""
    pair.world.run(1.2)
    assert pair.received() == b"late"


def test_bytes_arrive_late_and_in_order() -> None:
    pair = Pair()
    for number in range(50):
        pair.left.write(bytes([number]) * 3_000)
    assert not pair.right.closed()
    pair.world.run(2.0)
    received = b""
    while (more := pair.received()) and len(received) < 150_000:
        received += more
    assert received == b"".join(bytes([number]) * 3_000 for number in range(50))


def test_a_partition_holds_bytes_until_it_heals() -> None:
    pair = Pair()
    pair.network.block("left", "right")
    pair.left.write(b"held")
    pair.world.run(5.0)
    assert pair.received() == b""
    pair.network.heal()
    assert pair.received() == b"held"


def test_a_silenced_connection_delivers_no_bytes_and_no_close_after_healing() -> None:
    pair = Pair()
    pair.left.write(b"in flight")
    pair.network.silence(pair.network.ends[0])
    pair.network.heal()
    assert pair.left.write(b"accepted").done()
    pair.left.close()
    pair.right.write(b"no reset")
    pair.world.run(60.0)
    assert pair.received() == b"" and not pair.right.closed()


def test_a_new_connection_works_next_to_a_silenced_one() -> None:
    pair = Pair()
    pair.network.silence(pair.network.ends[0])
    end = pair.network.open(pair.left_process, "left", ("right", 1))
    reading = SimStream(end).read_bytes(3)
    end.peer.send(b"new")
    pair.world.run(1.0)
    assert reading.result() == b"new"


def test_a_throttled_link_delivers_steadily_at_its_rate() -> None:
    pair = Pair()
    pair.network.throttle("left", "right", 100_000)
    pair.left.write(bytes(300_000))
    for second in (1, 2, 3):
        pair.world.run(second)
        assert len(pair.received()) == pytest.approx(100_000, rel=0.05)


def test_a_one_way_partition_lets_the_other_way_through() -> None:
    pair = Pair()
    pair.network.block("right", "left")
    pair.left.write(b"through")
    pair.world.run(1.0)
    assert pair.received() == b"through"


def test_a_connection_that_breaks_loses_a_suffix_of_what_is_in_flight() -> None:
    kept: set[int] = set()
    for seed in range(20):
        pair = Pair(f"break {seed}")
        pair.network.block("left", "right")
        for letter in b"abcd":
            pair.left.write(bytes([letter]))
        pair.network.break_connections("left", "right")
        pair.network.heal()
        pair.world.run(1.0)
        received = pair.received()
        assert b"abcd".startswith(received)
        kept.add(len(received))
        with pytest.raises(StreamClosedError):
            pair.left.write(b"more")
    assert len(kept) > 2


def test_an_old_connection_still_delivers_after_its_sender_connected_again() -> None:
    pair = Pair()
    pair.left.write(b"old")
    pair.network.give_up("left", "right")
    pair.world.run(0.02)
    assert pair.left.closed()
    pair.network.open(pair.left_process, "left", ("right", 1))
    pair.world.run(1.0)
    assert pair.received() == b""
    pair.network.release()
    assert pair.received() == b"old"


def test_killed_process_closes_connections_but_power_loss_does_not() -> None:
    for sends_fin in (True, False):
        pair = Pair()
        pair.left_process.kill()
        pair.network.process_died(pair.left_process, sends_fin=sends_fin)
        if not sends_fin:
            pair.network.hosts_up.discard("left")
        pair.world.run(5.0)
        assert pair.right.closed() is sends_fin


def test_a_half_open_connection_is_reset_when_it_is_used_after_the_machine_is_back() -> None:
    pair = Pair()
    pair.left_process.kill()
    pair.network.process_died(pair.left_process, sends_fin=False)
    pair.network.hosts_up.discard("left")
    pair.right.write(b"anybody?")
    pair.world.run(1.0)
    assert not pair.right.closed()
    pair.network.hosts_up.add("left")
    pair.right.write(b"anybody?")
    pair.world.run(2.0)
    assert pair.right.closed()


def test_connecting_waits_for_a_host_that_is_down_and_fails_without_a_listener() -> None:
    pair = Pair()
    outcomes: list[str] = []

    async def dial(host: str, port: int) -> None:
        try:
            async with asyncio.timeout(1.0):
                await HostNetwork(pair.network, "left").dial(host, port)
        except (TimeoutError, ConnectionRefusedError) as error:
            outcomes.append(type(error).__name__)

    pair.left_process.call_soon(lambda: pair.left_process.create_task(dial("nowhere", 1)))
    pair.left_process.call_soon(lambda: pair.left_process.create_task(dial("right", 2)))
    pair.world.run(3.0)
    assert sorted(outcomes) == ["ConnectionRefusedError", "TimeoutError"]


def test_unfinished_task_runs_on_its_process_and_is_destroyed_silently() -> None:
    world = World("internals")
    process = _process(world, SimNetwork(world), "host")
    seen: list[object] = []
    vars(process)["call_exception_handler"] = seen.append

    async def wait_forever() -> None:
        seen.append(asyncio.get_running_loop())
        await asyncio.Event().wait()

    task = process.create_task(wait_forever())
    world.run(1.0)
    world.end()
    del task
    gc.collect()
    assert seen == [process]
