"""`raftq replay` checks encrypted tasks in two groups with a token that may only view them."""

import json
import pty
import sys

import pytest
from tests.peers.processes import process
from tests.support.fork_server import Program
from tests.support.real_nodes.clusters import ENVIRONMENT, raftq, wait_until
from tests.support.real_nodes.group_reads import guarded
from tests.support.real_nodes.installations import one_per_group

from raftq import App
from raftq.app.application.loading import load_app

SOURCE = """
from pathlib import Path
from raftq import App, FailedTask, current
from raftq.codecs import Encrypt, Offload

store = Offload(Path(__file__).parents[1] / "store", above="1KiB")
app = App(spread=["mail"], codecs=[Encrypt(["k" * 32]), store])

@app.durable(queue="mail", version=1, max_attempts=1)
def fulfil(text: str) -> None:
    run = current()
    print("not part of the report")
    run.step(f"charge {len(text)}", str.upper, text)
    assert text
    run.wait_signal("approved")

@app.task(queue="plain", on="paid")
def send(address: str) -> str:
    raise SystemExit

@app.task(queue="plain")
def alert(failure: FailedTask) -> None: ...

@app.batch(queue="batches")
def index(items: list[int]) -> None: ...

@app.schedule(every="1000d")
@app.task(queue="nightly")
def tidy() -> None: ...
"""
BEFORE_CHARGE = '    print("not'


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    root = tmp_path_factory.mktemp("replay")
    (root / "old").mkdir()
    (root / "old" / "replayed_shop.py").write_text(SOURCE)
    with guarded(root, 2, "mail") as nodes, pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(root / "old")
        for name, value in (nodes.variables | {"PYTHONPATH": str(root / "old")}).items():
            patch.setenv(name, value)
        worker = sys.executable, "-m", "raftq", "worker", "replayed_shop:app", "-q", "mail"
        with load_app("replayed_shop:app") as app, App() as other, process(root, *worker):
            fulfil, send, alert, index, _ = app.tasks.values()
            jobs, dead = [], fulfil.enqueue("")

            def order():
                jobs.append(fulfil.enqueue("x" * (2_000 + len(jobs))))
                return jobs[-1]

            one_per_group(order, {0, 1})
            app.sync_bindings()
            app.sync_schedules()
            app.publish("paid", "a@example.org")
            (send.s("a@example.org") | send.s()).on_failure(alert.s()).enqueue()
            index.enqueue(1)
            other.task(name="foreign", queue="theirs")(lambda: None).enqueue()
            wait_until(lambda: all(x.status().wait for x in jobs) and dead.status().state == "dead")
        yield root, nodes, len(jobs)
    del sys.modules["replayed_shop"]


@pytest.fixture
def replay(shop, tmp_path):
    root, nodes, _ = shop

    def run(edits, *words, code=0, token=nodes.token):
        source, directory = SOURCE, root / tmp_path.name
        for old, new in edits.items():
            source = source.replace(old, new)
        directory.mkdir(exist_ok=True)
        (directory / "replayed_shop.py").write_text(source)
        variables = nodes.variables | {"PYTHONPATH": str(directory), "RAFTQ_TOKEN": token}
        ended = raftq("replay", "replayed_shop:app", *words, **variables)
        print(ended.err, ended.out)
        assert ended.code == code
        return json.loads(ended.out) if "--json" in words else ended.out

    return run


def problems(report):
    rows = [row for row in report["findings"] if not row["is_notice"]]
    return {(row["kind"], row["task"], row["subject"]): row["count"] for row in rows}


def test_a_viewer_finds_a_late_step_in_all_groups(shop, replay):
    root, nodes, orders = shop
    stored = set((root / "store").rglob("*"))
    body = '    send.enqueue(text)\n    run.step("check", exit)\n'
    edits = {"version=1": "version=2", BEFORE_CHARGE: body + BEFORE_CHARGE}
    shown = replay(edits, "--queue", "mail", code=1, token=nodes.mail_token)
    assert f"{orders} `fulfil` tasks would run 'check' late" in shown
    assert "'check' late" in replay(edits, "--accept-late")
    assert set((root / "store").rglob("*")) == stored


def test_calls_that_no_longer_fit_are_grouped(shop, replay):
    edits = {
        "address: str": "address: str, subject: str",
        "def alert": "def alarm",
        '"batches"': '"bulk"',
        "def tidy": "def clean",
        '"nightly"': '"daily"',
        'f"charge': 'f"pay',
        '("approved")': '("approved"), run.patched("later")',
    }
    report = replay(edits, "--json", code=1)
    assert problems(report) == {
        ("fails", "fulfil", "task"): shop[2],
        ("unreadable_call", "send", "task"): 3,
        ("unknown_task", "alert", "task"): 1,
        ("unserved_queue", "index", "task"): 1,
        ("unknown_task", "tidy", "schedule"): 1,
    }
    assert [patch["is_removable"] for patch in report["patches"]] == [False]


def test_a_patch_is_removable_only_if_no_task_can_need_it(shop, replay):
    edits = {
        BEFORE_CHARGE: '    run.patched("early")\n' + BEFORE_CHARGE,
        '("approved")': '("approved"), run.patched("later")',
    }
    assert replay(edits, "--json")["patches"] == [
        {"name": "early", "old_tasks": shop[2], "dead_tasks": 1, "is_removable": False},
        {"name": "later", "old_tasks": 0, "dead_tasks": 0, "is_removable": True},
    ]
    filtered = replay(edits, "--json", "--queue", "theirs", "--serves", "theirs", code=1)
    assert problems(filtered) == {("unknown_task", "foreign", "task"): 1}
    assert not any(patch["is_removable"] for patch in filtered["patches"])


def test_a_declared_patch_is_counted_and_a_misspelt_one_is_a_problem(shop, replay):
    edits = {"version=1": 'patches=["later"]', '("approved")': '("approved"), run.patched("late")'}
    report = replay(edits, "--json", code=1)
    assert problems(report) == {("patch_name", "fulfil", "function"): 1}
    (patch,) = report["declared_patches"]
    assert (patch["tasks"], patch["dead_tasks"], patch["can_advance"]) == (shop[2], 1, False)


def test_one_task_is_saved_for_each_path(replay, tmp_path):
    replay({}, "--name", "fulfil", "--save", str(tmp_path))
    app = load_app("replayed_shop:app")
    assert [app.replay(path) for path in tmp_path.iterdir()] == [[], []]


def test_the_app_is_loaded_as_by_a_worker(shop, replay, tmp_path, capsys):
    root, nodes, _ = shop
    replay({'on="paid"': 'check_queue="checks"'}, code=2)
    assert "no check" in capsys.readouterr().out
    alerts = 'from replayed_shop import *\napp.task(queue="plain")(alert)'
    (root / tmp_path.name / "alerts.py").write_text(alerts)
    edits = {'@app.task(queue="plain")': "", "App(": f"App(token={nodes.token!r}, "}
    replay(edits, "--include", "alerts", token="")


def test_a_thread_that_hangs_does_not_keep_the_command_alive(replay):
    edits = {
        "from pathlib": "import asyncio, time\nfrom pathlib",
        "def fulfil": "async def fulfil",
        "run = current()": "await asyncio.to_thread(time.sleep, 1_000)",
    }
    assert "time limit" in replay(edits, "--time-limit", "100ms", code=1)


def test_a_directory_that_cannot_be_written_is_an_error(replay):
    replay({}, "--save", __file__, code=2)


def test_a_terminal_shows_the_progress_of_a_few_tasks(shop):
    root, nodes, _ = shop
    reader, writer = pty.openpty()
    command = [sys.executable, "-m", "raftq", "replay", "replayed_shop:app"]
    with open(reader, "rb", 0) as screen, open(writer, "wb", 0) as terminal:
        variables = ENVIRONMENT | nodes.variables
        Program.run(command, cwd=root / "old", env=variables, stderr=terminal, timeout=60)
        terminal.write(b"end")
        assert b"] 1 of " in screen.read(1_000)


def test_there_is_no_verdict_while_a_group_is_down(shop, replay):
    with shop[1].without(1):
        assert replay({}, "--timeout", "500ms", code=4) == ""
