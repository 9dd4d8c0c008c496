"""The soak test distinguishes a leak from a warm-up, a sawtooth and a single step."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
from tests.soak.resources import NOISE, Sampler, Series, trends

MEMORY = Series("g0/n1", 1, "memory (MiB)")
LEAKING = """
import os, sys, threading, time
kept = []
for line in sys.stdin:
    kept += [os.urandom(4 * 2**20), *(open(os.devnull) for _ in range(3))]
    for _ in range(2):
        threading.Thread(target=time.sleep, args=[600], daemon=True).start()
    with open("data", "ab") as file:
        file.write(kept[-4])
    print(flush=True)
"""


def verdicts(curve, start=0, end=45):
    points = [(60 * minute, curve(minute)) for minute in range(start, end)]
    return [trend.keeps_growing for trend in trends({MEMORY: points})]


@pytest.mark.parametrize(
    ("curve", "keeps_growing"),
    [
        pytest.param(lambda minute: 50 + 0.1 * minute, True, id="slow leak"),
        pytest.param(lambda minute: 50 + 2 * (minute // 8), True, id="leak in steps"),
        pytest.param(lambda minute: 0.2 * minute + 2 * (minute % 4), True, id="rising sawtooth"),
        pytest.param(lambda minute: 5 * min(minute, 10), False, id="warm-up"),
        pytest.param(lambda minute: 50 + 2 * (minute % 4), False, id="sawtooth"),
        pytest.param(lambda minute: 50 + 20 * (minute > 25), False, id="single step"),
    ],
)
def test_only_continued_growth_fails(curve, keeps_growing):
    assert verdicts(curve) == [keeps_growing]


def test_a_restarted_process_has_a_warm_up_of_its_own():
    assert verdicts(lambda minute: 5 * min(minute, 30), start=20) == [False]
    assert verdicts(lambda minute: 5 * minute, start=30) == []


@pytest.mark.only_if(sys.platform == "linux", reason="The sampler reads /proc.")
def test_every_resource_of_a_leaking_process_is_found(tmp_path):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", LEAKING], cwd=tmp_path, **pipes) as process:
        sampler = Sampler({"leaking": SimpleNamespace(pid=process.pid, directory=tmp_path)})
        for minute in range(0, 45, 5):
            process.stdin.write(b"\n")
            process.stdin.flush()
            process.stdout.readline()
            sampler.sample(60 * minute)
    growing = {trend.series.resource for trend in trends(sampler.samples) if trend.keeps_growing}
    assert growing == set(NOISE)
