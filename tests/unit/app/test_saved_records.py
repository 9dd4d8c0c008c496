"""A file of saved records has no secrets, and can still be replayed."""

import base64
import json
import zlib
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from raftq import App, InvalidRequest, Secret, UnknownTask, current
from raftq.app.deployment_check.files import _read_file
from raftq.app.durable.records import notes
from raftq.codecs import Encrypt, Offload

FORMAT_1 = Path(__file__).parents[2] / "fixtures" / "records_1.json"


class Declined(Exception):
    pass


@dataclass
class Card:
    number: Secret[str]


def decline(*_):
    error = Declined("hunter-message")
    error.header = "hunter-attribute"
    raise error from ValueError("hunter-cause")


def token() -> Secret[str]:
    return "hunter-token"


def echo(text: str) -> str:
    return text


@pytest.fixture
def save(tmp_path):
    def run(task, *args, **options):
        with task.app.testing() as testing:
            job = task.enqueue(*args)
            job.signal("code", "hunter-signal")
            job.signal("unread", "hunter-unread")
            testing.run_pending()
            job.save_records(tmp_path / "task.json", **options)
        return tmp_path / "task.json"

    return run


def content(path):
    return path.read_bytes() + base64.b64decode(json.loads(path.read_text())["records"])


def test_a_file_has_no_secret_and_no_digest_of_one(save):
    app = App()
    child = app.task(token)

    @app.durable(unique_key=lambda password, pin: password)
    def log_in(password: Secret[str], pin: Secret[int]):
        run = current()
        run.step(f"use {password} {pin}", partial(echo, password))
        run.step("copy", echo, run.step("token", token))
        run.join("join", run.spawn("child", child.s()))
        run.wait_signal("code", type=Secret[str])
        try:
            run.step("pay", decline, pin)
        except Declined as error:
            run.step("log", len, str(error))
        run.sleep("rest", "1d")

    assert b"hunter" in content(save(log_in, "hunter-password", 4711, reveal_secrets=True))
    path = save(log_in, "hunter-password", 4711)
    records = _read_file(app, path)[1]
    assert b"hunter" not in content(path) and 4711 not in app._read_packed(records.call).args
    for record in (*records.steps.steps, *records.steps.failures):
        note = notes.decode(record.note)
        assert not any([note.arguments_digest, note.function_digest])
        assert not any([note.children, note.child_calls])
        assert b"hunter" not in (note.exception and zlib.decompress(note.exception))
    assert app.replay(path) == []


def test_a_secret_that_the_task_needs_takes_a_stand_in(save):
    app = App()

    @app.durable
    def pay(card: Card):
        current().sleep("rest", "1d")

    path = save(pay, Card("hunter"))
    (finding,) = app.replay(path)
    assert "argument 0" in finding.advice
    assert app.replay(path, stand_ins={"argument 0": Card("test")}) == []
    with pytest.raises(InvalidRequest, match="argument 0"):
        app.replay(path, stand_ins={"card": Card("test")})


def test_a_handler_that_reads_an_attribute_needs_it_revealed(save):
    app = App()

    @app.durable
    def pay():
        try:
            current().step("pay", decline)
        except Declined as error:
            current().sleep("rest", len(error.header))

    (finding,) = app.replay(save(pay))
    assert "header" in finding.text and "reveal_secrets" in finding.advice
    assert app.replay(save(pay, reveal_secrets=True)) == []


def new_card() -> Card:
    return Card("hunter-card")


def new_pin() -> Secret[int]:
    return 4711


@pytest.mark.parametrize(
    "body",
    [
        lambda run: run.sleep(run.step("get", token), "1d"),
        lambda run: run.sleep(run.step("get", new_card).number, "1d"),
        lambda run: run.sleep(f"use {run.step('get', new_pin)}", "1d"),
        lambda run: run.wait_signal(run.step("get", token), step="link"),
    ],
)
def test_a_secret_in_a_name_is_not_saved(save, body):
    @App().durable
    def leak():
        body(current())

    with pytest.raises(InvalidRequest, match="secrets"):
        save(leak)


def shop(*codecs, suffix=""):
    @App(codecs=codecs).durable(name="order")
    def order(text: str):
        current().step("copy", echo, text + suffix)
        current().sleep("rest", "1d")

    return order


def test_a_file_stays_encrypted_by_default_and_needs_no_store(save, tmp_path):
    key = Encrypt([Encrypt.new_key()])
    task, text = shop(key, Offload(tmp_path, above="1KiB")), "private" * 1_000
    path = save(task, text)
    assert b"private" not in content(path) and shop(key).app.replay(path) == []
    with pytest.raises(InvalidRequest, match="decrypt=True"):
        shop().app.replay(path)
    assert shop().app.replay(save(task, text, decrypt=True)) == []


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_format_1_is_read_and_has_the_digests_of_public_arguments(tmp_path, encoding):
    path = tmp_path / "copy.json"
    path.write_text(FORMAT_1.read_text(), encoding, newline="\r\n")
    assert shop().app.replay(path) == []
    assert [finding.kind for finding in shop(suffix="!").app.replay(path)] == ["fails"]


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"raftq_records": 2}'])
def test_another_file_is_rejected(tmp_path, text):
    (tmp_path / "other").write_text(text)
    with pytest.raises(InvalidRequest, match="upgrade" if "2" in text else "damaged"):
        App().replay(tmp_path / "other")


def test_a_finished_task_cannot_be_saved(save):
    with pytest.raises(UnknownTask):
        save(App().task(token))
