"""The steps in a timeline, for the records that an App's worker really writes."""

import asyncio
import re
from contextlib import suppress

from raftq import App, current
from raftq.cli.output.timeline_text import print_timeline
from raftq.presentation.timeline_periods import build


def test_tries_and_cancelled_steps_are_distinguished_from_other_failures(capsys):
    app = App()

    async def ship():
        raise OSError("no route")

    @app.durable
    async def fulfil() -> None:
        run = current()
        with suppress(OSError):
            await run.options(max_attempts=2, backoff="1s").astep("ship", ship)
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:

                async def quote():
                    limit.reschedule(0)
                    await asyncio.Event().wait()

                await run.astep("quote", quote)
        await run.asleep("survey", "1d")

    with app.testing() as testing:
        job = fulfil.enqueue()
        testing.run_pending()
        testing.advance("1m")
        testing.run_pending()
        timeline = build(job.status(), [], job.steps(), 0)
        print_timeline(timeline, [], job.steps(), [], is_unfolded=False)
    assert re.findall(r"\w+ \(\w+\)", capsys.readouterr().out) == [
        "failed (retried)",
        "failed (replayed)",
        "cancelled (replayed)",
    ]
