"""A Pydantic AI agent that survives its workers. See docs/recipes/pydantic-ai.md."""

import asyncio
import os

from durability import RaftqDurability, durable_steps, unique_name
from ledger import log_call
from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults, ModelRetry, RunContext
from pydantic_ai.capabilities import HandleDeferredToolCalls
from scripted_model import model

from raftq import App, WaitTimeout, current

ARCHIVE_SECONDS = float(os.environ.get("ARCHIVE_SECONDS", "0.05"))
RECENT_PRICES = {18: 25}
ARCHIVED_PRICES = {17: 40}

app = App()


async def ask_for_approval(_: RunContext, requests: DeferredToolRequests) -> DeferredToolResults:
    run, results = current(), DeferredToolResults()
    for call in requests.approvals:
        signal = unique_name(f"{call.tool_call_id}/approval")
        await run.aemit("approval", {"signal": signal, "tool": call.tool_name, "args": call.args})
        try:
            is_approved = (await run.await_signal(signal, type=bool, timeout="1d")).value
        except WaitTimeout:
            is_approved = False
        results.approvals[call.tool_call_id] = is_approved
    return results


agent = Agent(
    model,
    name="support",
    instructions="Help the customer with their orders.",
    capabilities=[HandleDeferredToolCalls(ask_for_approval), RaftqDurability()],
)


@agent.tool_plain
async def look_up_price(order: int) -> int:
    log_call(f"price {order}")
    if order in RECENT_PRICES:
        return RECENT_PRICES[order]
    await asyncio.sleep(ARCHIVE_SECONDS)
    return ARCHIVED_PRICES[order]


@agent.tool_plain
def read_policy(topic: str) -> str:
    log_call(f"policy {topic}")
    if topic != "refunds":
        raise ModelRetry("The only topic is 'refunds'.")
    return "Broken items are refunded in full."


@agent.tool_plain(requires_approval=True)
def refund(order: int, dollars: int) -> str:
    log_call(f"refund {order} ${dollars}")
    return f"Refunded ${dollars}."


@app.durable(queue="assistant")
async def answer(question: str) -> str:
    with durable_steps("answer"):
        result = await agent.run(question)
    return result.output
