"""Stands in for a language model, so that the example needs neither a network nor an API key."""

from ledger import log_call
from pydantic_ai import ModelMessage, ModelResponse, TextPart, ToolCallPart, ToolReturnPart
from pydantic_ai.models.function import AgentInfo, FunctionModel


def respond(messages: list[ModelMessage], _info: AgentInfo) -> ModelResponse:
    """Like a real model, this gives its tool calls new ids whenever it is asked."""
    log_call(f"model {1 + sum(isinstance(message, ModelResponse) for message in messages)}")
    parts = [part for message in messages for part in message.parts]
    returns = [part for part in parts if isinstance(part, ToolReturnPart)]
    if not returns:
        orders = [ToolCallPart("look_up_price", {"order": order}) for order in (17, 18)]
        return ModelResponse([*orders, ToolCallPart("read_policy", {"topic": "returns"})])
    if returns[-1].outcome == "retried":
        return ModelResponse([ToolCallPart("read_policy", {"topic": "refunds"})])
    results = [part.content for part in returns if part.outcome != "retried"]
    first_price, second_price, _policy, *outcome = results
    if not outcome:
        return ModelResponse([ToolCallPart("refund", {"order": 17, "dollars": first_price})])
    return ModelResponse([TextPart(f"You paid ${first_price} and ${second_price}. {outcome[0]}")])


model = FunctionModel(respond)
