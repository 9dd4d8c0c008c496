"""Dramatiq on raftq."""

import pytest

MORE = """
import time

@dramatiq.actor(max_retries=2, min_backoff=20)
def note(text):
    with open("notes", "a") as file:
        file.write(f"{text}\\n")
    time.sleep(0.05)
    return int(text)
"""


@pytest.mark.usefixtures("installed_python")
@pytest.mark.parametrize("nodes", [3])
def test_manual_page_works_across_a_leader_failure(project):
    (command,), programs = project.save_page("dramatiq")
    project.save("shop.py", MORE)
    worker = project.start(f"{command} -p 1 -t 4")
    for program in programs:
        project.run(program)
    project.run(f"""
from dramatiq.rate_limits import ConcurrentRateLimiter
from shop import *
print(price.send_with_options(args=[2], delay=500).get_result(block=True, timeout=30_000))  # 6
prices, callback = dramatiq.group([price.message(1), price.message(2)]), price.message(0)
prices.add_completion_callback(callback)
print(list(prices.run().get_results(block=True, timeout=60_000)))  # [3, 6]
print(callback.get_result(block=True, timeout=60_000))  # 0
printer = ConcurrentRateLimiter(limits, "printer", limit=1)
with printer.acquire(), printer.acquire(raise_on_failure=False) as twice:
    print(twice)  # False
many = dramatiq.group([note.message(n) for n in range(100)]).run()
{project.kill_leader}
note.send("wrong")
print(sum(many.get_results(block=True, timeout=60_000)))  # 4950
broker.join("default", timeout=30_000)
note.send_with_options(args=[0], delay=3_600_000)
""")
    assert sorted(project.lines("notes")) == sorted([*map(str, range(100)), *["wrong"] * 3])
    (dead,) = project.client.tasks(states="dead")
    assert dead.name == "note" and dead.errors[0].startswith("ValueError: invalid literal")
    project.run("from shop import *\nfor n in range(200): note.send(n)")
    worker.terminate()
    assert worker.wait(30) == 0
    counts = project.client.queue("default").counts
    assert (counts["scheduled"], counts["leased"]) == (1, 0)
    assert counts["ready"] + len(project.lines("notes")) == 303


def test_limiters_hold_and_a_missing_result_raises(project):
    project.save_page("dramatiq")
    project.run("""
from concurrent.futures import ThreadPoolExecutor
import pytest
from dramatiq.rate_limits import *
from dramatiq.results import ResultMissing, ResultTimeout
from shop import *

def passes(limiter):
    with limiter.acquire(raise_on_failure=False) as has:
        return has
with ThreadPoolExecutor(8) as pool:
    print(sum(pool.map(passes, [WindowRateLimiter(limits, "w", limit=5, window=60)] * 30)))  # 5
    print(sum(pool.map(passes, [BucketRateLimiter(limits, "b", limit=4, bucket=10**10)] * 30)))  # 4
    barrier = Barrier(limits, "meeting")
    barrier.create(3)
    print(barrier.wait(timeout=50), *pool.map(Barrier.wait, [barrier] * 2))  # False True True

message = price.send(1)
with pytest.raises(ResultMissing):
    message.get_result()
with pytest.raises(ResultTimeout):
    message.get_result(block=True, timeout=50)
broker.flush_all()
broker.join("default", timeout=1)
""")
