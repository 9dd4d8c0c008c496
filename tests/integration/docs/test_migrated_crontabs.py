"""The schedules on the migration page tick exactly when their Celery originals do."""

import re
from datetime import UTC, datetime
from itertools import islice
from types import SimpleNamespace
from zoneinfo import ZoneInfo

import pytest
from tests.support.documentation.manual import Page

from raftq.server.schedules.cron import Cron

pytestmark = pytest.mark.slow

PAGE = Page("integrations/migrating.md")
ROWS = re.findall(r"^\| `(crontab.*?)` \| `(.*?)` \|", PAGE.text, re.M)
START = datetime(2027, 1, 1, tzinfo=UTC)
TICKS = 400
"""Over seven years of a weekly schedule."""


def celery_ticks(source, timezone):
    celery = pytest.importorskip("celery")
    schedule = eval(source, {"crontab": pytest.importorskip("celery.schedules").crontab})
    schedule.app = celery.Celery(set_as_current=False, fixups=[])
    schedule.app.conf.timezone = timezone
    now = START
    schedule.nowfun = lambda: now.astimezone(ZoneInfo(timezone))
    while True:
        now += schedule.remaining_estimate(schedule.now())
        yield now


def raftq_ticks(cron, timezone):
    ticks_ms = islice(Cron(cron, timezone).after(int(START.timestamp()) * 1_000), TICKS)
    return [datetime.fromtimestamp(tick_ms / 1_000, UTC) for tick_ms in ticks_ms]


@pytest.mark.parametrize("timezone", ["UTC", "Europe/Berlin"])
def test_every_row_has_the_ticks_of_its_crontab(timezone):
    assert ROWS
    for source, cron in ROWS:
        assert raftq_ticks(cron, timezone) == list(islice(celery_ticks(source, timezone), TICKS))


def test_the_general_form_works_on_the_days_of_its_crontab(capsys):
    program, context, worked = PAGE.files["payroll.py"], SimpleNamespace(), []
    names = {"__name__": "payroll"}
    exec(program, names)
    names["current"] = lambda: context
    schedule = names["app"].schedules["pay"].definition()
    for tick in raftq_ticks(schedule.cron, schedule.timezone)[: 48 * 7]:
        context.scheduled_at = tick
        names["pay"]()
        if capsys.readouterr().out:
            worked.append(tick)
    source = re.search(r"crontab\(.*\)", program)[0]
    assert worked == list(islice(celery_ticks(source, schedule.timezone), 48))
