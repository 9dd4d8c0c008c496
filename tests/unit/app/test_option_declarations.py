"""A task option is complete. See "Add a task option" in CONTRIBUTING.md."""

import inspect
import re

from raftq import App
from raftq.app.tasks import options as app_options
from raftq.app.tasks.options import CALL_OPTIONS, TASK_OPTIONS, documented_name
from raftq.app.tasks.task import Enqueueable
from raftq.cli.commands.enqueue import enqueue
from raftq.client.arguments import error_messages, task_options
from raftq.client.arguments.task_options import DEBOUNCE_OPTIONS, TASK_KEYWORDS, TaskKeywords
from raftq.protocol.options import TaskOptions

KEYWORDS = {documented_name(name) for name in TASK_KEYWORDS} - {"at"}
FIELDS = {keyword: field for keyword, (field, _) in task_options._OPTIONS.items()}


def undocumented(names, documented):
    headings = re.findall(r"^ +([\w, ]+): ", documented.__doc__, re.M)
    return names - set(", ".join(headings).split(", "))


def test_every_stored_option_has_a_keyword():
    fields = {*FIELDS.values(), "debounce_key", "debounce_max_ms"}
    assert fields == set(TaskOptions.__struct_fields__)


def test_every_keyword_is_sent():
    in_new_task = {"id", "priority", "delay", "not_before", "max_attempts"}
    assert KEYWORDS - FIELDS.keys() - DEBOUNCE_OPTIONS == in_new_task


def test_errors_about_a_field_name_its_keyword():
    for keyword, field in FIELDS.items():
        assert error_messages._keyword(field) == documented_name(keyword)


def test_an_app_accepts_every_keyword():
    assert set() == KEYWORDS - TASK_OPTIONS - CALL_OPTIONS


def test_an_app_applies_every_option_of_a_call():
    applied = {*app_options._POLICY_FIELDS, *app_options._FORWARDED, *app_options._KEYS}
    assert CALL_OPTIONS - applied - DEBOUNCE_OPTIONS == {"id", "headers", "at"}


def test_every_keyword_has_a_flag():
    flags = {documented_name(name) for name in inspect.signature(enqueue).parameters}
    assert KEYWORDS - flags == {"not_before"}  # Its flag is --at.


def test_every_option_is_in_a_docstring():
    assert undocumented(KEYWORDS, TaskKeywords) == set()
    assert undocumented(TASK_OPTIONS, App.task) == set()
    assert undocumented(CALL_OPTIONS - TASK_OPTIONS, Enqueueable.options) == {"at"}
