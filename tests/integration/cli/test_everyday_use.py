"""Everyday CLI workflows with an App, in terminals of two widths and in a pipe."""

import json
import re
import signal
from datetime import UTC, datetime

import pytest
from tests.support.real_nodes.clusters import raftq, raftq_inside, start_raftq, wait_until
from tests.support.real_nodes.shells import Terminal

from raftq.client import Client
from raftq.local_cluster import LocalCluster

APP = """
import time
from datetime import date
from pathlib import Path
from raftq import App, Secret

app = App(version="1.4")

@app.task(queue="billing", attempts_max=1)
def invoice(customer: int, month: str, pin: Secret[str] = "") -> dict:
    return {"total": customer * int(Path(month).read_text())}

@app.task(queue="billing")
def echo(zip_code: str, day: date | None = None, copies: int = 1, timeout: int = 0) -> str:
    return repr((zip_code, day, copies, timeout))

@app.task(queue="billing")
def hold(until: str) -> None:
    while not Path(until).exists():
        time.sleep(0.05)
"""
COLOUR = re.compile(r"\x1b\[[0-9;]*m")


@pytest.fixture(scope="module", autouse=True)
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("billing")
    with (
        LocalCluster(directory / "nodes", size=1) as running,
        pytest.MonkeyPatch.context() as patch,
    ):
        (directory / "billing.py").write_text(APP)
        (directory / "raftq.toml").write_text(f'addresses = "{running.addresses}"')
        patch.chdir(directory)
        worker = start_raftq("worker", "billing", RAFTQ_ADDRESSES=running.addresses)
        try:
            wait_until(lambda: "billing" in raftq_inside("worker", "list").out)
            yield running
        finally:
            worker.terminate()
            worker.communicate()


def seen(columns, line, code=0):
    """Return a command's output after checking that it fits. `columns` is None for a pipe."""
    if columns is None:
        ended = raftq(*line.split())
        text = ended.out + ended.err
        assert ended.code == code and "\x1b" not in text, text
    else:
        with Terminal(*line.split(), columns=columns, COLUMNS="") as terminal:
            assert terminal.wait() == code, terminal.output
        text = COLOUR.sub("", terminal.output).replace("\r", "")
        laid_out = text.partition("Traceback")[0]
        assert max(map(len, laid_out.splitlines())) <= columns, text
    assert not re.search(r"\ufffd|True|\b1 tasks|\$\[|\^\[", text), text
    print(f"$ raftq {line}\n{text}")
    return text


@pytest.mark.parametrize("columns", [None, 60, 120])
def test_dead_task_is_found_by_doctor_and_retried(cluster, columns):
    month = f"feb{columns}"
    task = seen(columns, f"call invoice 43 --month {month} --pin s3cret -A billing").strip()
    as_json = raftq_inside("status", task, "--wait", "20s", "--json").out
    assert json.loads(as_json)["payload_base64"] is None and "s3cret" not in as_json

    (advice,) = re.findall("`raftq (task list .*)`", seen(columns, "doctor", code=1))
    listed = seen(columns, advice)
    assert all(each in listed for each in (task, "invoice", "FileNotFoundError"))
    assert "1/1" in listed or columns == 60
    shown = seen(columns, f"task show {task}")
    assert f"invoice(43, month='{month}', pin=***)" in shown
    assert shown.count("FileNotFoundError") == 1 and "Path(month).read_text()" in shown
    assert "month=" not in raftq_inside("status", f" {task} ", "--no-arguments").out

    (cluster.directory.parent / month).write_text("2")
    assert "1 task retried" in seen(columns, "task retry --name invoice --yes")
    assert "{'total': 86}" in seen(columns, f"status {task} --wait 20s")
    assert "all is well" in raftq_inside("doctor").out


@pytest.mark.parametrize("columns", [None, 60, 120])
def test_lists_and_errors_fit(cluster, columns):
    task = raftq_inside("call", "hold", f"end{columns}").out.strip()
    wait_until(lambda: task in raftq_inside("worker", "list", "--tasks").out)
    assert task in seen(columns, "task list -s Running,DONE").splitlines()[1]
    assert "hold" in seen(columns, "worker list")
    assert "hold" in seen(columns, "task names")
    assert "billing" in seen(columns, "queue list")
    assert "leader" in seen(columns, "cluster status")
    assert "hold" in seen(columns, "events tail --after 1 --name hold --count 1")
    assert "'dead'" in seen(columns, "task list --state failed", code=2)
    (cluster.directory.parent / f"end{columns}").touch()


def test_call_arguments_are_converted_to_the_annotated_types():
    line = "call echo -A billing --wait 20s -- 1010 --day 2026-02-01 --copies=2 --timeout 7"
    assert "('1010', datetime.date(2026, 2, 1), 2, 7)" in seen(None, line)


@pytest.mark.parametrize(
    ("line", "code", "words"),
    [
        ("call echo a --copies many -A billing", 2, "'copies'"),
        ("call echo a --copies many --wait 20s", 1, "'copies'"),
        ("call echo a --timeout 7 -A billing", 2, "after it"),
        ("call ekho -A billing", 2, "did you mean"),
        ("call echo a --every 1h --wait 1s", 2, "cannot have"),
        ("enqueue q x --priority 10", 2, "--priority"),
        ("enqueue q x --retries 3", 2, "--max-attempts"),
        ("enqueue q x --max-attempts 9999999", 2, "--max-attempts"),
        ("enqueue q x --attempts-max 9999999", 2, "--attempts-max"),
        ("enqueue my/queue x", 2, "letters"),
    ],
)
def test_errors_name_the_option_as_it_was_typed(line, code, words):
    assert words in seen(None, line, code)


def test_scheduled_call_does_not_replace_a_different_schedule_by_accident():
    seen(None, "call invoice 1 jan s3cret -A billing --cron @yearly --tz Europe/Vienna")
    assert "invoice(1, 'jan', ***)" in raftq_inside("schedule", "show", "invoice").out
    assert "s3cret" not in raftq_inside("schedule", "list", "--json").out
    assert "--schedule" in seen(None, "call invoice 2 jan --every 1h30m", code=6)


def test_scheduled_call_warns_when_it_leaves_another_queue():
    outputs = [
        raftq_inside("call", "cleanup", "--cron", "@yearly", "--queue", queue)
        for queue in ("shop", "shop", "blog")
    ]
    assert raftq_inside("schedule", "delete", "cleanup").code == 0
    assert [(each.code, "queue shop" in each.err) for each in outputs] == [
        (0, False),
        (0, False),
        (0, True),
    ]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_mistyped_queue_is_emptied_from_a_saved_id_list_and_deleted(encoding):
    task = raftq_inside("enqueue", "bilingg", "x").out.strip()
    assert raftq_inside("queue", "delete", "bilingg").code == 6
    saved = f"# wrong ones\r\n\r\n {task.upper()} \r\n".encode(encoding)
    assert raftq_inside("task", "cancel", "-", stdin=saved).out == "cancelled\n"
    assert raftq_inside("queue", "delete", "bilingg").code == 0
    assert "bilingg" not in raftq_inside("queue", "list").out


def test_a_comment_on_stdin_never_shortens_a_string_id(cluster):
    with Client(cluster.addresses) as client:
        task = client.enqueue("invoices", b"", id="invoice")
        cancel = ("task", "cancel", "-", "--address", cluster.addresses)
        assert "line 1" in raftq_inside(*cancel, stdin=b"invoice #17\n").err
        assert client.task("invoice").state == "ready"
        assert raftq_inside(*cancel, stdin=f"{task.uuid} # unpaid".encode()).out == "cancelled\n"


def test_enqueue_prompts_for_stdin_and_the_task_is_visible_from_python(cluster):
    with Terminal("enqueue", "notes") as terminal:
        terminal.expect("Ctrl-D")
        terminal.type("hello\n\x04")
        assert terminal.wait() == 0
    with Client(cluster.addresses) as client:
        (task,) = client.tasks(queue="notes")
    assert str(task.uuid) in terminal.output and task.finished_at is None
    assert abs(datetime.now(UTC) - task.enqueued_at).total_seconds() < 600


def test_worker_logs_attempts_by_name_without_secrets_and_survives_sigusr1(cluster):
    (cluster.directory.parent / "logged.py").write_text(
        "from raftq import App, RetryLater, Secret, current\napp = App()\n"
        "@app.task(queue='logged', backoff='1ms')\ndef pay(pin: Secret[str]):\n"
        "    if current().attempt == 1: raise RetryLater('1ms')\n"
        "    if current().attempt == 2: raise ValueError(pin)\n"
    )
    worker = start_raftq("worker", "logged", "--log-runs", RAFTQ_ADDRESSES=cluster.addresses)
    try:
        status = seen(None, "call pay s3cret -A logged --wait 20s --json")
        worker.send_signal(signal.SIGUSR1)
    finally:
        worker.terminate()
        log = worker.communicate()[1]
    runs = [each for each in map(json.loads, log.splitlines()) if each.get("task_name") == "pay"]
    events = [(each["event"], "exception" in each) for each in runs]
    assert events == [("run_retries_later", False), ("run_failed", True), ("run_done", False)]
    assert "s3cret" not in f"{log}{status}" and worker.returncode == 0
