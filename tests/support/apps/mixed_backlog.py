"""Tasks that need memory in different ways before they free any."""

from raftq import App, current

app = App()


@app.task
async def report() -> str:
    return "r" * 300


@app.task
async def split() -> None:
    for _ in range(100):
        current().follow_up(report.draft())


async def draft() -> str:
    return "d" * 1_000


@app.durable
async def remind() -> None:
    await current().astep("draft", draft)
    await current().asleep("pause", 0.1)
    await current().astep("send", draft)
