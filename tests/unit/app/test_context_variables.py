"""In testing mode, a task sees the test's context variables, and changes only its own."""

import asyncio
import decimal
from contextvars import ContextVar, copy_context

import pytest

from raftq import App

tenant = ContextVar("tenant")
app = App()


def use():
    seen = f"{tenant.get()} {decimal.Decimal('1234.56') + 0}"
    tenant.set("task")
    decimal.getcontext().prec = 2
    return seen


@app.task
def plain(_number: int) -> str:
    return use()


@app.task
async def coroutine(_number: int) -> str:
    return use()


@app.batch(size=1)
def batch(numbers: list[int]) -> list[str]:
    return [use() for _ in numbers]


@pytest.mark.parametrize("task", [plain, coroutine, batch], ids=lambda task: task.name)
@pytest.mark.parametrize("is_async", [False, True])
def test_task_changes_neither_the_variables_of_the_next_nor_those_of_the_test(task, is_async):
    async def run_async(testing):
        await testing.arun_pending()
        return use()

    def run():
        tenant.set("test")
        decimal.setcontext(decimal.Context(prec=5))
        with app.testing() as testing:
            jobs = [task.enqueue(1), task.enqueue(2)]
            own = asyncio.run(run_async(testing)) if is_async else testing.run_pending() and use()
            return [own, *app.gather(jobs)]

    assert copy_context().run(run) == ["test 1234.6"] * 3
