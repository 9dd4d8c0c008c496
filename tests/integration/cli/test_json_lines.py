"""`raftq enqueue --jsonl` and `raftq call --jsonl` enqueue one task for each line."""

import json
import shlex
from base64 import b64decode
from uuid import uuid4

import pytest
from tests.support.real_nodes.shells import Shell, Terminal

from raftq.cli.bulk import enqueue as bulk_enqueue
from raftq.client import AsyncClient
from raftq.local_cluster import LocalCluster
from raftq.protocol.errors import ConnectionLost

APP = """
from datetime import date
from raftq import App

app = App()

@app.task(name="send", unique_key="{to}")
def send(to: str, day: date | None = None, copies: int = 1): ...
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("nodes"), size=1) as running:
        yield running


@pytest.fixture
def shell(cluster):
    return Shell(cluster)


@pytest.fixture
def call(shell, tmp_path, monkeypatch):
    """Run `raftq call send --jsonl -` with an App."""
    module = f"app_{uuid4().hex}"
    (tmp_path / f"{module}.py").write_text(APP)
    monkeypatch.syspath_prepend(tmp_path)
    words = ["call", "send", "-A", f"{module}:app", "-q", shell.queue, "--jsonl", "-"]
    return lambda stdin, *more: shell(*words, *more, stdin=stdin)


def payloads(shell):
    leases = json.loads(shell("lease", shell.queue, "--count", "100", "--json").out)["leases"]
    return [b64decode(each["payload_base64"]) for each in leases]


def arguments(shell, task_id):
    shown = shell.json("status", task_id)["call"]
    return shown["args"], shown["kwargs"]


def numbers(count):
    return "".join(f"{each}\n" for each in range(1, count + 1)).encode()


@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_each_line_is_a_payload_however_the_file_is_saved(shell, tmp_path, encoding, ending):
    file = tmp_path / "tasks.jsonl"
    file.write_bytes(ending.join(['{"to": "é\u2028"}', "", "  ", " [2] "]).encode(encoding))
    ended = shell("enqueue", shell.queue, "--jsonl", str(file), "--json")
    assert [json.loads(each)["line"] for each in ended.out.splitlines()] == [1, 4]
    assert payloads(shell) == ['{"to": "é\u2028"}'.encode(), b"[2]"]


def test_invalid_lines_are_all_reported_and_nothing_is_enqueued(shell):
    ended = shell("enqueue", shell.queue, "--jsonl", "-", stdin=b'1\n\n{"a": hunter2\n2\n"\xe9"\n')
    assert (ended.code, ended.out, payloads(shell)) == (2, "", [])
    assert "line 3:" in ended.err and "line 5:" in ended.err and "hunter2" not in ended.err


def test_without_the_option_stdin_is_still_one_task(shell):
    ended = shell("enqueue", shell.queue, stdin=b"{}\n{}\n")
    assert payloads(shell) == [b"{}\n{}\n"] and "--jsonl" in ended.err


def test_lines_are_positional_or_keyword_arguments(shell):
    words = ["call", "send", "first", "--copies", "2", "-q", shell.queue, "--jsonl", "-"]
    ended = shell(*words, stdin=b'["5", 6]\n{"copies": 3}\n"x"\n')
    assert [arguments(shell, each) for each in ended.out.split()] == [
        (["first", "5", 6], {"copies": 2}),
        (["first"], {"copies": 3}),
        (["first", "x"], {"copies": 2}),
    ]


def test_app_validates_and_converts_every_line(shell, call):
    ended = call(b'["a"]\n[null]\n{"to": "b", "colour": 1}\n')
    assert (ended.code, payloads(shell)) == (2, [])
    assert "line 2:" in ended.err and "line 3:" in ended.err
    ended = call(b'{"to": "a", "day": "2026-01-02"}')
    assert arguments(shell, ended.out.strip()) == ([], {"to": "a", "day": "2026-01-02"})


def test_line_that_the_cluster_rejects_is_named_and_earlier_ones_are_enqueued(shell, call):
    assert call(b'"13"').code == 0
    ended = call("".join(f'"{each}"\n' for each in range(1, 31)).encode())
    assert (ended.code, len(ended.out.split()), len(payloads(shell))) == (6, 12, 13)
    assert "line 13:" in ended.err
    assert "lines 1 to 12" in ended.err and "not enqueued: lines 13 to 30" in ended.err


def test_full_queue_takes_the_lines_that_fit(shell):
    shell.words("queue", "set", shell.queue, "--max-tasks", "3", "--create")
    ended = shell("enqueue", shell.queue, "--jsonl", "-", "--timeout", "3s", stdin=numbers(5))
    assert (ended.code, payloads(shell)) == (4, [b"1", b"2", b"3"])
    assert "not enqueued: lines 4 to 5" in ended.err


@pytest.mark.parametrize("error", [ConnectionLost("lost"), KeyboardInterrupt()])
def test_printed_command_continues_without_duplicates(shell, monkeypatch, error):
    enqueue_many = AsyncClient.enqueue_many

    async def lose_second_reply(self, queue, tasks):
        made = await enqueue_many(self, queue, tasks)
        if tasks[0].payload == b"3":
            raise error
        return made

    with monkeypatch.context() as patch:
        patch.setattr(bulk_enqueue, "_BATCH_TASKS_MAX", 2)
        patch.setattr(AsyncClient, "enqueue_many", lose_second_reply)
        ended = shell("enqueue", shell.queue, "--jsonl", "-", "--delay", "1ms", stdin=numbers(5))
    assert ended.code in (124, 130) and "possibly enqueued: lines 3 to 4" in ended.err
    again = next(each for each in ended.err.splitlines() if "--jsonl-from" in each)
    assert shell(*shlex.split(again)[1:], stdin=numbers(5)).code == 0
    assert len(shell.json("task", "list", "--queue", shell.queue)["tasks"]) == 5


def test_terminal_shows_a_progress_bar(shell, tmp_path):
    (file := tmp_path / "tasks.jsonl").write_bytes(numbers(1_001))
    words = ["enqueue", shell.queue, "--jsonl", str(file), "-a", shell.cluster.addresses]
    with Terminal(*words) as terminal:
        assert terminal.wait(100) == 0
    assert "1,000 of 1,001 enqueued" in terminal.output
