"""Work that leaves much behind before it finishes: `growing_workflows KIND` enqueues one kind."""

import sys

from raftq import App, current

app = App()


@app.task
async def render(number: int, size_bytes: int) -> str:
    return str(number).rjust(size_bytes)


@app.task(max_attempts=1)
async def check_page(page: str, number: int) -> None:
    assert int(page) == number


@app.task(max_attempts=1)
async def check_pages(count: int) -> None:
    assert list(map(int, await current().aparent_results())) == list(range(count))


@app.durable(max_attempts=1)
async def publish(count: int) -> None:
    jobs = await current().aspawn("pages", pages(count))
    assert list(map(int, await current().ajoin("all", jobs))) == list(range(count))


@app.task
async def crawl(width: int, depth: int, key: str | None = None) -> None:
    for _ in range(width if depth else 0):
        current().follow_up(crawl.options(fair_key=key).draft(width, depth - 1, key))


@app.task
async def crawl_later(site: int) -> None:
    for _ in range(10):
        current().follow_up(crawl.options(delay=5, order_key=f"site-{site}").draft(10, 1))


def chains():
    app.group(render.s(x, 900) | check_page.s(x) for x in range(5_000)).enqueue()


def pages(count):
    return app.group(render.s(number, 100_000) for number in range(count))


def join():
    check_pages.options(depends_on=pages(1_000).enqueue()).enqueue(1_000)


KINDS = {
    "chains": (lambda: [chains() for _ in range(4)], 40_000),
    "join": (join, 1_001),
    "children": (lambda: publish.enqueue(1_000), 1_001),
    "wide_fan_outs": (lambda: [crawl.enqueue(1_000, 1) for _ in range(200)], 200_200),
    "deep_fan_out": (lambda: crawl.enqueue(10, 5, "site"), 111_111),
    "late_fan_outs": (lambda: [crawl_later.enqueue(site) for site in range(1_100)], 122_100),
}
"""By name, a function that enqueues the work, and the number of tasks that it will have run."""

if __name__ == "__main__":
    from tests.support.apps import growing_workflows  # A task's name includes its module.

    growing_workflows.KINDS[sys.argv[1]][0]()
