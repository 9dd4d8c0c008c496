"""`raftq replay` notes the saved schedules whose options differ from their task's declaration."""

import asyncio
from contextlib import closing

import pytest

from raftq import App
from raftq.app.deployment_check.replayer import Replayer
from raftq.app.deployment_check.survey import DeploymentSurvey

MANY = {"fair_key": "{tenant}", "rate": "1/s", "priority": 1, "backoff": "5s", "expires": "1h"}


def release(**options):
    def export(tenant: str) -> None: ...

    app = App()
    return app, app.task(**options)(export)


def findings(before, after, **given):
    (old, task), (new, _) = release(**before), release(**after)

    async def survey(testing):
        with closing(Replayer(new, 30)) as replayer:
            async with testing.async_client() as client:
                survey = DeploymentSurvey(new, client, replayer, ["default"], lambda *_: None)
                await survey.check_schedules(None, None)
                return list(survey.groups.values())

    with old.testing() as testing:
        for tenant in ("acme", "globex"):
            old.schedule(every="1h", name=tenant).save(task.options(**given), tenant)
        return asyncio.run(survey(testing))


@pytest.mark.parametrize(
    ("before", "after", "named"),
    [
        ({}, {"fair_key": "{tenant}", "rate": "1/s"}, "limit_key, fair_key"),
        ({"fair_key": "a-{tenant}"}, {"fair_key": "b-{tenant}"}, "fair_key"),
        ({"priority": 1}, {"queue": "crm", "max_attempts": 2}, "queue, priority, max_attempts"),
        ({"expires": "1h"}, {"max_crashes": 2}, "expires, max_crashes"),
        ({}, {"fair_key": lambda tenant: tenant.missing}, "fails for the arguments"),
    ],
)
def test_outdated_options_are_one_notice(before, after, named):
    (group,) = findings(before, after)
    assert (group.kind, group.is_notice, group.count) == ("outdated_options", True, 2)
    assert group.text.endswith(named)


@pytest.mark.parametrize("given", [{}, {"limit_key": None}, {"timeout": "1m"}])
def test_current_options_and_an_opt_out_are_not_reported(given):
    assert findings(MANY, {**MANY, "rate": "5/s"}, **given) == []
