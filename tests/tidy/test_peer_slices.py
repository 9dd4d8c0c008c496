"""`make bench-peers` gives its contenders alternating slices, and adds up what they measure."""

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from itertools import batched
from random import Random

import pytest
from tests.peers.measuring import Tally
from tests.peers.processes import cpu_seconds, family_of
from tests.peers.slices import Program, alternate

on_linux = pytest.mark.only_if(sys.platform == "linux", reason="it reads /proc")

PROGRAM = """
import sys, time
from tests.peers.slices import report, slices

name, count, path = sys.argv[1:]
for number in slices(abs(int(count))):
    for _ in range(2):
        with open(path, "a") as log:
            log.write(name)
        time.sleep(0.002)
if int(count) < 0:
    sys.exit("the server is gone")
report({"slices": number + 1})
"""


def run(tmp_path, **counts):
    """Return the names in the order of their slices, the programs, and their problems."""
    log = tmp_path / "log"
    with ExitStack() as stack:
        programs = {
            name: stack.enter_context(
                Program([sys.executable, "-c", PROGRAM, name, str(count), str(log)], os.environ)
            )
            for name, count in counts.items()
        }
        problems = alternate(programs, Random(1))
    marks = log.read_text()
    assert marks[::2] == marks[1::2], "two slices overlapped"
    return marks[::2], programs, problems


def test_each_pass_has_one_slice_of_every_program_in_a_new_order(tmp_path):
    order, programs, problems = run(tmp_path, a=8, b=8, c=8)
    passes = list(batched(order, 3, strict=True))
    assert [sorted(names) for names in passes] == [["a", "b", "c"]] * 8
    assert {names[0] for names in passes} == {"a", "b", "c"}
    assert not problems and programs["a"].rows == {"slices": 8}


def test_the_others_finish_when_a_program_fails_or_ends_early(tmp_path):
    order, programs, problems = run(tmp_path, a=-2, b=1, c=5)
    assert problems == {"a": "the server is gone"}
    assert [program.rows for program in programs.values()] == [None, {"slices": 1}, {"slices": 5}]
    assert order.endswith("ccc")


def test_one_slow_slice_counts_in_the_figure_of_its_round():
    tally = Tally()
    for seconds in (1, 1, 8):
        tally.add("rate", 100, seconds)
        tally.add_durations("call", [seconds / 1_000] * 100)
    assert tally.rows() == {"rate": 30, "call, p50 ms": 1, "call, p99 ms": 8}


@on_linux
def test_a_family_includes_grandchildren():
    with subprocess.Popen(
        ["sh", "-c", "sh -c 'echo $$; exec cat'; true"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as child:
        grandchild = int(child.stdout.readline())
        assert {os.getpid(), child.pid, grandchild} <= set(family_of(os.getpid()))


@on_linux
def test_the_cpu_time_of_a_process_includes_its_reaped_children():
    subprocess.run([sys.executable, "-c", "sum(range(3_000_000))"], check=True)
    before, measured, after = time.process_time(), cpu_seconds(os.getpid()), time.process_time()
    reaped = os.times().children_user + os.times().children_system
    assert reaped > 0 and before - 1e-6 <= measured - reaped <= after + 1e-6
