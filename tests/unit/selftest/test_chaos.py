"""The parts of a chaos run that can be tested alone: records, statistics, switch and shim."""

import os
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from raftq.protocol.calls import LeaseCall
from raftq.protocol.commands import Ack, AckItem, Enqueue
from raftq.protocol.errors import LeaseLost
from raftq.protocol.fields import TaskState
from raftq.protocol.options import NewTask
from raftq.protocol.replies import Enqueued, EnqueuedTask, Leased, LeasedTask, Settled, SettledTask
from raftq.selftest.chaos.faults import FAULTS, SHORT, Need
from raftq.selftest.chaos.faults.fault import missing_equipment, why_left_out
from raftq.selftest.chaos.harness.middlebox import Middlebox, Silence, parse_segment
from raftq.selftest.chaos.harness.shim import Shim, Sync, compile_shim, compiler
from raftq.selftest.chaos.harness.switch import LinkRule, Switch, mac_of
from raftq.selftest.chaos.planted_violations import PLANTED_VIOLATIONS
from raftq.selftest.chaos.rounds import figures_of
from raftq.selftest.checks import Violation, check_all
from raftq.selftest.history import History, Outcome, WrittenHistory, read_histories

# ---------------------------------------------------------------- records


def test_call_of_a_killed_client_stays_pending(tmp_path: Path) -> None:
    written = WrittenHistory(tmp_path / "one")
    done = written.invoke("c", Ack([AckItem(1)]))
    written.ok(done, Settled([SettledTask(TaskState.DONE)]))
    written.invoke("c", Ack([AckItem(2)]))
    with (tmp_path / "one").open("ab") as file:
        file.write(b'{"client":"c","num')  # Killed while it wrote.
    first, second = read_histories([tmp_path / "one"])
    assert (first.outcome, first.reply) == (Outcome.OK, done.reply)
    assert (second.outcome, second.ended_at_ms) == (Outcome.NEVER_ENDED, None)


def test_histories_are_merged_in_order_of_invocation(
    tmp_path: Path,
) -> None:
    names = ("a", "b", "a", "b")
    histories = {name: WrittenHistory(tmp_path / name) for name in ("a", "b")}
    for name in names:
        operation = histories[name].invoke(name, Ack([AckItem(1)]))
        histories[name].fail(operation, LeaseLost("no"))
    merged = list(read_histories([tmp_path / "b", tmp_path / "a"]))
    assert [each.client for each in merged] == list(names)
    assert [each.number for each in merged] == [0, 1, 2, 3]
    assert {each.outcome for each in merged} == {Outcome.REFUSED}


# ---------------------------------------------------------------- figures


def enqueued_at(history: History, at_ms: float) -> None:
    history.now_ms = lambda: at_ms
    task = NewTask(int(at_ms).to_bytes(16, "big"), b"")
    reply = Enqueued([EnqueuedTask(task.id, TaskState.READY, True)])
    history.ok(history.invoke("p", Enqueue("q", [task])), reply)


def test_unavailability_is_the_longest_time_between_two_successful_enqueues() -> None:
    history = History()
    for at_ms in (100.0, 110.0, 900.0, 950.0):
        enqueued_at(history, at_ms)
    history.now_ms = lambda: 500.0
    history.fail(history.invoke("p", Enqueue("q", [NewTask(bytes(16), b"")])), LeaseLost("no"))
    assert figures_of(history, []).unavailable_ms == 790.0


def test_figures_count_redeliveries_losses_and_double_records() -> None:
    history = History()
    for token in (7, 8, 8):  # The third is the response to a retry, not a new delivery.
        lease = LeasedTask(bytes(16), "q", token, 1, b"", 1_000)
        history.ok(history.invoke("w", LeaseCall(["q"], 1, 1_000, "w", "r")), Leased([lease]))
    violations = [Violation(rule, "") for rule in ("lost", "lost", "double-ack", "early")]
    figures = figures_of(history, violations)
    assert (figures.redelivered, figures.lost, figures.recorded_twice) == (1, 2, 1)


# ---------------------------------------------------------------- the switch


@pytest.fixture
def wires() -> Iterator[tuple[Switch, dict[str, socket.socket]]]:
    pairs = {name: socket.socketpair(type=socket.SOCK_DGRAM) for name in ("n1", "n2", "n3")}
    for pair in pairs.values():
        for end in pair:
            end.setblocking(False)
    switch = Switch({name: pair[1].fileno() for name, pair in pairs.items()}, Random(1))
    yield switch, {name: pair[0] for name, pair in pairs.items()}
    for pair in pairs.values():
        for end in pair:
            end.close()


def frame(target: int, text: bytes) -> bytes:
    return mac_of(target) + mac_of(1) + text


def received(end: socket.socket) -> list[bytes]:
    found: list[bytes] = []
    while True:
        try:
            found.append(end.recv(100)[12:])
        except BlockingIOError:
            return found


def test_a_frame_goes_to_its_port_and_a_broadcast_to_all_others(
    wires: tuple[Switch, dict[str, socket.socket]],
) -> None:
    switch, ends = wires
    ends["n1"].send(frame(2, b"two"))
    ends["n1"].send(b"\xff" * 6 + mac_of(1) + b"all")
    switch.read("n1")
    assert [received(ends[name]) for name in ("n1", "n2", "n3")] == [[], [b"two", b"all"], [b"all"]]


def test_cut_link_blocks_only_one_direction(
    wires: tuple[Switch, dict[str, socket.socket]],
) -> None:
    switch, ends = wires
    switch.rules = {"n1>n2": LinkRule(loss=1.0)}
    ends["n1"].send(frame(2, b"lost"))
    ends["n2"].send(frame(1, b"delivered"))
    switch.read("n1")
    switch.read("n2")
    assert (received(ends["n2"]), received(ends["n1"])) == ([], [b"delivered"])
    switch.rules = {}
    ends["n1"].send(frame(2, b"healed"))
    switch.read("n1")
    assert received(ends["n2"]) == [b"healed"]


def test_jitter_reorders_and_loses_nothing(
    wires: tuple[Switch, dict[str, socket.socket]],
) -> None:
    switch, ends = wires
    switch.rules = {"n1>n2": LinkRule(delay_ms=1, jitter_ms=30)}
    sent = [b"%d" % number for number in range(20)]
    for text in sent:
        ends["n1"].send(frame(2, text))
    switch.read("n1")
    assert received(ends["n2"]) == [], "late"
    deadline = time.monotonic() + 60
    while (wait := switch.send_late()) is not None and time.monotonic() < deadline:
        time.sleep(wait)
    arrived = received(ends["n2"])
    assert arrived != sent and sorted(arrived) == sorted(sent)


def test_a_doubled_frame_arrives_twice(wires: tuple[Switch, dict[str, socket.socket]]) -> None:
    switch, ends = wires
    switch.rules = {"n1>n2": LinkRule(doubled=1.0)}
    ends["n1"].send(frame(2, b"again"))
    switch.read("n1")
    assert received(ends["n2"]) == [b"again", b"again"]


def test_limited_link_spaces_frames_and_drops_those_beyond_its_queue(wires, monkeypatch) -> None:
    switch, ends = wires
    clock = [0.0]
    monkeypatch.setattr("raftq.selftest.chaos.harness.switch.monotonic", lambda: clock[0])
    switch.rules = {"n1>n2": LinkRule(bytes_per_second=len(frame(2, b"a")) / 0.06)}
    for text in (b"a", b"b", b"c"):
        ends["n1"].send(frame(2, text))
    switch.read("n1")
    for now, expected in ((0.05, []), (0.07, [b"a"]), (0.13, [b"b"]), (9.0, [])):
        clock[0] = now
        switch.send_late()
        assert received(ends["n2"]) == expected


SYN, RST, ACK = 0x02, 0x04, 0x10


def tcp_frame(sequence: int, data: bytes = b"", flags: int = ACK, port: int = 50_000) -> bytes:
    ip = struct.pack("!HBxH5xB2xII", 0x0800, 0x45, 40 + len(data), socket.IPPROTO_TCP, 1, 2)
    return frame(2, ip + struct.pack("!HHIIBB6x", port, 7621, sequence, 77, 0x50, flags) + data)


def test_middlebox_drops_open_connections_and_passes_new_ones() -> None:
    middlebox = Middlebox()
    assert middlebox.intercept(tcp_frame(0, flags=SYN)) is None
    middlebox.silence(Silence.DROPPED)
    assert middlebox.intercept(tcp_frame(1, b"old")) == []
    for port in (50_001, 50_000):
        assert middlebox.intercept(tcp_frame(9, flags=SYN, port=port)) is None
        assert middlebox.intercept(tcp_frame(10, b"new", port=port)) is None


def test_swallowing_middlebox_acknowledges_data_and_keepalive_probes_only() -> None:
    middlebox = Middlebox()
    middlebox.intercept(tcp_frame(2**32 - 2, flags=SYN))
    middlebox.silence(Silence.SWALLOWED)
    for sent in (tcp_frame(2**32 - 1, b"wraps"), tcp_frame(3)):
        (ack,) = map(parse_segment, middlebox.intercept(sent))
        assert (ack.target[1], ack.sequence, ack.acknowledged, ack.length) == (50_000, 77, 4, 0)
    assert middlebox.intercept(tcp_frame(4)) == middlebox.intercept(tcp_frame(3, flags=RST)) == []


# ---------------------------------------------------------------- the shim


@pytest.fixture
def shim(tmp_path: Path) -> Iterator[Shim]:
    if compiler() is None:
        pytest.skip("there is no C compiler")
    made = Shim(compile_shim(tmp_path), tmp_path / "control")
    yield made
    made.close()


def under(shim: Shim, program: str) -> str:
    """Return what a Python program prints when it is shimmed."""
    ended = subprocess.run(
        [sys.executable, "-c", program],
        env={**os.environ, **shim.environment},
        stdout=subprocess.PIPE,
        text=True,
        timeout=30,
        check=True,
    )
    return ended.stdout.strip()


CLOCKS = "import time; print(time.time_ns() // 10**9, round(time.time()), time.monotonic())"


@pytest.mark.slow
@pytest.mark.parametrize("step", [86_400.0, -86_400.0])
def test_a_stepped_clock_moves_wall_time_and_not_monotonic_time(shim: Shim, step: float) -> None:
    shim.step_clock(step)
    wall_before, monotonic_before = time.time(), time.monotonic()
    wall, also, monotonic = under(shim, CLOCKS).split()
    assert wall_before - 1 <= int(wall) - step <= time.time() + 1
    assert wall_before - 1 <= int(also) - step <= time.time() + 1
    assert monotonic_before <= float(monotonic) <= time.monotonic()


SYNCED = (
    "import os, time; f = os.open('/', 0); t = time.monotonic(); os.{}(f); "
    "print(time.monotonic() - t)"
)


@pytest.mark.slow
@pytest.mark.parametrize("call", ["fsync", "fdatasync"])
def test_a_slow_sync_takes_longer_and_succeeds(shim: Shim, call: str) -> None:
    shim.slow_syncs(0.2)
    assert float(under(shim, SYNCED.format(call))) >= 0.2
    assert shim.syncs == 1


@pytest.mark.slow
def test_a_failing_sync_fails_with_an_input_output_error(shim: Shim) -> None:
    program = "import os\ntry: os.fdatasync(os.open('/', 0))\nexcept OSError as e: print(e.errno)"
    shim.set_sync(Sync.FAILS)
    assert under(shim, program) == "5"
    shim.heal()
    assert under(shim, program) == ""


@pytest.mark.slow
def test_a_lying_sync_does_not_reach_the_kernel(shim: Shim) -> None:
    program = "import os\ntry: os.fsync(os.pipe()[0])\nexcept OSError: print('refused')"
    assert under(shim, program) == "refused", "a pipe cannot be synced"
    shim.set_sync(Sync.LIES)
    assert under(shim, program) == ""


# ---------------------------------------------------------------- names and needs


def test_fault_is_skipped_only_with_a_reason() -> None:
    missing = missing_equipment("namespaces and mounts need root")
    for fault in FAULTS.values():
        reason = why_left_out(fault, missing)
        assert (reason is None) == fault.needs.isdisjoint(missing)
        assert reason is None or "need root" in reason or "compiler" in reason
    assert why_left_out(FAULTS["kill-leader"], missing) is None
    assert Need.NETWORK not in missing_equipment(None)


def test_names_are_unique_and_known() -> None:
    assert FAULTS.keys().isdisjoint(PLANTED_VIOLATIONS)
    assert set(SHORT) <= FAULTS.keys()
    assert all(name == fault.name for name, fault in FAULTS.items())


def test_tampered_history_shows_a_stale_ack() -> None:
    history, now = History(), iter(range(0, 10_000, 100))
    history.now_ms = lambda: float(next(now))
    task = NewTask(bytes(16), b"x")
    reply = Enqueued([EnqueuedTask(task.id, TaskState.READY, True)])
    history.ok(history.invoke("p", Enqueue("q", [task])), reply)
    for token, worker in ((1, "w1"), (2, "w2")):
        lease = LeasedTask(task.id, "q", token, token, b"x", 100)
        call = LeaseCall(["q"], 1, 100, worker, "r")
        history.ok(history.invoke(worker, call), Leased([lease]))
    rejected = Settled([SettledTask(None, "lease_lost")])
    history.ok(history.invoke("w1", Ack([AckItem(1)])), rejected)
    sabotage = PLANTED_VIOLATIONS["stale-ack"]
    assert not sabotage.rules & {each.rule for each in check_all(history)}
    sabotage.tamper(history)
    assert sabotage.rules & {each.rule for each in check_all(history)}
