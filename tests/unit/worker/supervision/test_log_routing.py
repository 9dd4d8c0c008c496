"""The application owns the root logger. Each test runs a process, because logging is global."""

import json
import sys

import pytest
from tests.support.fork_server import Program

PROGRAM = """
import logging, logging.config, sys
from uuid import UUID
from raftq.app.execution.logs import LogRouting, restore_root_logger
from raftq.app.serialization.secrets import SecretMask
from raftq.app.context import Context, running_as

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


def output(startup, later, earlier=""):
    program = f"{earlier}\n{PROGRAM}\n{startup}\nlogs.finish_startup()\n{later}"
    ended = Program.run([sys.executable, "-c", program], capture_output=True, text=True)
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


MIGRATE = f"""
with running_as(run):
    logging.config.dictConfig({DICT})
"""
FINISH = "restore_root_logger(run.token)\n"


def test_neighbour_of_a_task_that_configures_logging_keeps_the_handlers_of_the_app():
    later = """
with running_as(Context(UUID(int=2), "other", "mail", 1, 78, None)):
    shop.error("neighbour")
shop.error("background")
"""
    lines = output("logging.basicConfig(format='OWN %(message)s')", MIGRATE + later)
    assert lines == ["OWN neighbour", "OWN background"]


@pytest.mark.parametrize(
    "configure",
    [
        f"logging.config.dictConfig({DICT})",
        "logging.basicConfig(force=True)",
        "logging.getLogger().handlers.clear(); logging.basicConfig()",
    ],
    ids=["dictConfig", "force", "clear"],
)
def test_buffered_handler_and_its_target_survive_the_configuration_of_a_task(tmp_path, configure):
    file = tmp_path / "log"
    startup = f"""
import logging.handlers
target = logging.FileHandler({str(file)!r}, "w")
logging.basicConfig(handlers=[logging.handlers.MemoryHandler(100, target=target)])
"""
    output(startup, f"with running_as(run): {configure}\n{FINISH}shop.info('flushed at exit')")
    assert file.read_text() == "flushed at exit\n"


def test_configuration_of_a_task_may_run_code_that_configures_logging():
    later = """
def handler():
    logging.basicConfig(force=True)
    return logging.NullHandler()

with running_as(run):
    logging.config.dictConfig({"version": 1, "handlers": {"lazy": {"()": handler}}})
"""
    later += f"{FINISH}shop.info('after')"
    assert output(f"logging.basicConfig(format={FORMAT!r})", later) == ["APP after"]


def test_basic_config_without_effect_does_not_bring_back_the_handler_of_a_neighbour():
    later = f"""
temporary = logging.StreamHandler()
logging.getLogger().addHandler(temporary)
with running_as(run):
    logging.basicConfig()
logging.getLogger().removeHandler(temporary)
{FINISH}
shop.info("once")
"""
    assert output(f"logging.basicConfig(format={FORMAT!r})", later) == ["APP once"]


def test_earlier_wrapper_of_call_handlers_receives_the_records_of_the_worker():
    """Sentry's SDK installs one, for example from the settings that `manage.py` imports."""
    earlier = """
import logging, sys
original = logging.Logger.callHandlers

def report(logger, record):
    original(logger, record)
    print("SEEN", record.getMessage(), file=sys.stderr)

logging.Logger.callHandlers = report
"""
    logged, seen = output("", "fail()", earlier)
    assert (json.loads(logged)["event"], seen) == ("run_failed", "SEEN run_failed")


def test_level_of_the_raftq_logger_applies_to_the_default_output():
    (line,) = output("logging.getLogger('raftq').setLevel('DEBUG')", "worker.debug('detail')")
    assert json.loads(line)["event"] == "detail"


def test_secret_is_masked_in_a_field_that_is_named_like_an_id():
    later = "with running_as(run): shop.info('login', extra={'token': 'hunter2-secret'})"
    assert output("logging.basicConfig(format='%(token)s')", later) == ["***"]


def test_field_that_cannot_be_formatted_does_not_fail_a_task_with_secrets():
    later = """
class Detached:
    def __str__(self):
        raise RuntimeError

with running_as(run):
    shop.info("saved", extra={"row": Detached()})
"""
    assert output(f"logging.basicConfig(format={FORMAT!r})", later) == ["APP saved"]


def test_failure_reaches_stderr_if_the_handlers_of_the_app_take_only_errors():
    """Django's `mail_admins` is such a handler."""
    startup = f"logging.basicConfig(format={FORMAT!r}); logging.root.handlers[0].setLevel('ERROR')"
    failure, error = output(startup, "worker.info('ready'); fail(); worker.error('died')")
    assert (json.loads(failure)["event"], error) == ("run_failed", "APP died")


def test_app_that_disables_existing_loggers_does_not_silence_the_worker():
    (line,) = output("logging.config.dictConfig({'version': 1})", "fail()")
    assert json.loads(line)["error"] == "100% bad"


def test_explicit_configuration_of_the_raftq_logger_is_kept():
    startup = """
ours = logging.getLogger("raftq")
ours.handlers, ours.propagate = [logging.StreamHandler()], False
"""
    assert output(startup, "worker.warning('once')") == ["once"]
