"""Worker processes log JSON lines that carry the ids of the current task."""

import json
import logging
import logging.config
from collections.abc import Generator
from uuid import UUID

import pytest
from tests.support.fakes.run_control import Control

from raftq.app.context import Context, running_as
from raftq.app.execution.logs import LogRouting, Style

CONTEXT = Context(UUID(int=1), "send", "mail", 2, 77, Control())


Capture = pytest.CaptureFixture[str]


@pytest.fixture(autouse=True)
def restore_logging(monkeypatch) -> Generator[None]:
    for owner, name in [
        (logging, "basicConfig"),
        (logging.config, "dictConfig"),
        (logging.config, "fileConfig"),
        (logging.Logger, "callHandlers"),
    ]:
        monkeypatch.setattr(owner, name, getattr(owner, name))
    loggers = [logging.getLogger(name) for name in ("", "raftq", "raftq.task")]
    before = [(logger, logger.handlers, logger.level) for logger in loggers]
    yield
    for logger, handlers, level in before:
        logger.handlers = handlers
        logger.setLevel(level)


def configure_logs(level, style, process):
    logging.getLogger().handlers = []
    LogRouting(level, style, process).finish_startup()


def test_a_line_is_json_and_names_its_process(capsys: Capture) -> None:
    configure_logs("info", "json", "2")
    logging.getLogger("raftq.worker").info("worker_ready", extra={"tasks": 3})
    logging.getLogger("raftq.worker").debug("not shown")
    line = json.loads(capsys.readouterr().err)
    assert line.pop("ts").startswith("20")
    assert line == {"event": "worker_ready", "level": "info", "tasks": 3, "process": "2"}


def test_every_log_line_of_an_attempt_carries_the_task_ids(capsys: Capture) -> None:
    configure_logs("info", "json", "2")
    with running_as(CONTEXT):
        logging.getLogger("third.party").warning("%s is slow", "smtp")
        CONTEXT.logger.info("sent", extra={"bytes": 5})
    first, second = (json.loads(line) for line in capsys.readouterr().err.splitlines())
    ids = {"task_id": str(UUID(int=1)), "task_name": "send", "attempt": 2, "token": 77}
    assert ids.items() <= first.items() and first["event"] == "smtp is slow"
    assert ids.items() <= second.items() and second["bytes"] == 5


@pytest.mark.parametrize("style", ["json", "text"])
def test_exception_is_logged_with_its_traceback(capsys: Capture, style: Style) -> None:
    configure_logs("info", style, "2")
    password = "s3cr" + "3t"
    try:
        raise ValueError("bad")
    except ValueError:
        logging.getLogger("x").exception("failed")
    written = capsys.readouterr().err
    assert "ValueError: bad" in written and "test_logs.py" in written
    assert password not in written, "local variables must not be logged"
