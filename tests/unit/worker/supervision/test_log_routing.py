"""The application owns the root logger. Each test runs a process, because logging is global."""

import json
import subprocess
import sys

import pytest

PROGRAM = """
import logging, logging.config, sys
from uuid import UUID
from raftq.app.execution.log_routing import LogRouting, restore_root_logger
from raftq.app.serialization.secrets import SecretMask
from raftq.app.tasks.context import Context, running_as

worker, shop = logging.getLogger("raftq.worker"), logging.getLogger("shop")
run = Context(UUID(int=1), "send", "mail", 2, 77, None, secrets=SecretMask(["hunter2-secret"]))

def fail():
    worker.warning("run_failed", extra={"task_id": "t1", "error": "100% bad", "exception": "Trace"})

logs = LogRouting("info", "json", "1")
"""
FORMAT = "APP %(message)s"
DICT = {
    "version": 1,
    "formatters": {"plain": {"format": FORMAT}},
    "handlers": {"console": {"class": "logging.StreamHandler", "formatter": "plain"}},
    "root": {"handlers": ["console"], "level": "ERROR"},
}
STRUCTLOG = """
import structlog
handler = logging.StreamHandler()
render = lambda _logger, _method, event: "APP " + event["event"]
handler.setFormatter(structlog.stdlib.ProcessorFormatter(processors=[render]))
if not logging.getLogger().hasHandlers():
    logging.getLogger().addHandler(handler)
"""


def output(startup, later):
    program = f"{PROGRAM}\n{startup}\nlogs.finish_startup()\n{later}"
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
    return ended.stderr.splitlines()


@pytest.mark.parametrize(
    "startup",
    [f"logging.basicConfig(format={FORMAT!r})", f"logging.config.dictConfig({DICT})", STRUCTLOG],
    ids=["basicConfig", "dictConfig", "structlog"],
)
def test_failure_is_logged_once_with_its_details_by_the_handler_of_the_app(startup):
    assert output(startup, "fail()") == ["APP run_failed: 100% bad  task_id=t1", "    Trace"]


def test_app_without_handlers_on_the_root_keeps_the_default_output():
    startup = """
shop.addHandler(logging.NullHandler())
shop.info("library")
logging.info("import")
logging.config.dictConfig({"version": 1})
"""
    later = """
with running_as(run):
    logging.basicConfig()
    logging.info("task")
fail()
"""
    events = [json.loads(line)["event"] for line in output(startup, later)]
    assert events == ["library", "import", "task", "run_failed"]


def test_handler_of_the_app_receives_the_ids_and_no_secrets():
    startup = """
logging.setLogRecordFactory(logging.LogRecord)
logging.basicConfig(level="DEBUG", format="%(task_name)s %(message)s %(key)s")
"""
    later = """
with running_as(run):
    for logger in (shop, run.logger):
        logger.debug("uses %s", "hunter2-secret", extra={"key": "hunter2-secret"})
"""
    lines = output(startup, later)
    assert len(lines) == 2 and all(x.startswith("send uses") and "hunter" not in x for x in lines)


def test_file_of_the_app_receives_failures_while_a_task_has_replaced_its_handler(tmp_path):
    file = tmp_path / "log"
    startup = f"logging.basicConfig(filename={str(file)!r}, filemode='w', format={FORMAT!r})"
    later = f"""
with running_as(run):
    logging.config.dictConfig({DICT})
    shop.error("during")
worker.warning("neighbour_failed")
restore_root_logger(run.token)
shop.info("after")
"""
    assert output(startup, later) == ["APP during"]
    assert file.read_text() == "APP neighbour_failed\nAPP after\n"
