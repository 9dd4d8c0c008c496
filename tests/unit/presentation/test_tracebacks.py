"""Errors are grouped by the application's innermost frame, and the other frames are folded."""

import re
from traceback import format_tb

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.installed_programs import shop_billing, stored_error

from raftq import App
from raftq.app.execution.outcomes import time_limit_text
from raftq.presentation.error_groups import error_group, is_in_group
from raftq.presentation.tracebacks import fold_to_fit, fold_traceback, frames_of
from raftq.protocol import limits


@pytest.fixture(params=[False, True], ids=["checkout", "installed"])
def billing(request, tmp_path):
    with shop_billing(tmp_path, is_installed=request.param) as module:
        yield module


@pytest.mark.parametrize("how", ["debit", "refund", "chained", "deep", "parse", "grouped"])
def test_the_group_names_the_applications_innermost_frame(billing, how):
    function = "upload" if how == "grouped" else how
    group = error_group(stored_error(billing.charge, how))
    assert re.fullmatch(rf"[\w.]+ at shop_billing\.py:\d+ in {function}", group)


def test_an_installed_application_is_found_behind_a_librarys_decorator(billing):
    App().task(billing.traced_charge)
    text = stored_error(billing.traced_charge, "debit")
    assert error_group(text) == "TimeoutError at shop_billing.py:8 in debit"
    assert "… 1 frame in shop_tracing\n" in fold_traceback(text)


def test_the_stack_of_an_attempt_at_its_time_limit_names_the_application(billing):
    App().task(billing.traced_charge)
    with pytest.raises(TimeoutError) as raised:
        billing.traced_charge("debit")
    stack = "Traceback (most recent call last):\n" + "".join(format_tb(raised.tb.tb_next))
    assert error_group(time_limit_text(1, stack)).endswith(" at shop_billing.py:8 in debit")


def test_folding_keeps_the_applications_frames_and_the_messages(billing):
    folded = fold_traceback(stored_error(billing.charge, "chained"))
    assert [frame.function for frame in frames_of(folded)] == ["charge", "chained"]
    assert "  … 6 frames in shop_sdk\nOSError: connection reset\n" in folded
    assert folded.endswith("  … 1 frame in shop_sdk\nTimeoutError: no response\n")


def test_folding_keeps_the_margin_of_an_exception_group(billing):
    folded = fold_traceback(stored_error(billing.charge, "grouped"))
    assert "\n    |   … 6 frames in shop_sdk\n    | TimeoutError: no response\n" in folded


def test_the_size_limit_drops_library_frames_and_keeps_the_applications(billing):
    text = stored_error(billing.charge, "deep")
    assert len(text) < limits.ERROR_TEXT_CHARACTERS_MAX
    assert [frame.function for frame in frames_of(text)] == ["charge", "deep", "request"]
    assert "… 119 frames in shop_sdk" in text


def test_the_key_of_a_released_version_still_matches(billing):
    debit, refund = (stored_error(billing.charge, how) for how in ("debit", "refund"))
    assert is_in_group(debit, "failed", "TimeoutError at shop_sdk.py:5 in request")
    assert is_in_group(debit, "failed", error_group(debit))
    assert not is_in_group(refund, "failed", error_group(debit))


def traceback_through(*paths):
    frames = "".join(f'  File "{path}", line 3, in f\n    f()\n' for path in paths)
    return f"Traceback (most recent call last):\n{frames}KeyError: 'iban'\n"


@pytest.mark.parametrize(
    "library",
    [
        "/usr/lib/python3/dist-packages/yaml/parser.py",
        "/usr/lib64/python3.13t/json/decoder.py",
        "C:\\venv\\Lib\\site-packages\\yaml\\parser.py",
        "/src/queue/client/raftq/app/durable/steps.py",
        "/srv/packages.zip/raftq/app/durable/steps.py",
        "pandas/_libs/index.pyx",
        "<frozen os>",
    ],
)
def test_frames_of_libraries_python_and_raftq_do_not_name_a_group(library):
    text = traceback_through("/opt/raftq/app/tasks.py", library)
    assert error_group(text) == "KeyError at tasks.py:3 in f"


def test_an_installed_celery_application_is_the_package_that_celery_called():
    paths = ("celery/app/trace.py", "sentry_sdk/celery.py", "shop/tasks.py", "yaml/parser.py")
    text = traceback_through(*(f"/venv/site-packages/{path}" for path in paths))
    assert error_group(text) == "KeyError at tasks.py:3 in f"


def test_a_traceback_without_application_frames_stays_whole():
    text = traceback_through("/usr/lib/python3.11/asyncio/tasks.py", "/usr/lib/python3.11/os.py")
    assert fold_traceback(text) == text
    assert error_group(text) == "KeyError at os.py:3 in f"


@given(st.lists(st.sampled_from(["/a/own.py", "/site-packages/x/y.py", "<frozen os>"])), st.text())
def test_folding_changes_neither_the_group_nor_a_text_that_fits(paths, prefix):
    text = prefix + "\n" + traceback_through("/a/own.py", *paths)
    assert error_group(fold_traceback(text)) == error_group(text)
    assert fold_to_fit(text, len(text)) == text
