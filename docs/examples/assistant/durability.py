"""Records the model requests and tool calls of a Pydantic AI agent as durable steps."""

from collections import Counter
from collections.abc import Awaitable, Callable, Generator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from pydantic_ai import RunContext
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    DurabilityEngineSpec,
    JournalCallableOperationBackend,
    RoleBasedOperationConfig,
)

from raftq import Suspended, current

_scope: ContextVar[tuple[str, Counter[str]] | None] = ContextVar("scope", default=None)
"""The prefix of the step names, and how often each name has been used."""


@contextmanager
def durable_steps(name: str) -> Generator[None]:
    """Record the agent runs in this block. The name must be unique within the task."""
    prefix, counts = _scope.get() or ("", Counter[str]())
    token = _scope.set((f"{prefix}{name}/", counts))
    try:
        yield
    finally:
        _scope.reset(token)


def unique_name(operation: str) -> str:
    """Return a new name, such as `answer/model.request#1`, which is the same in every replay."""
    if (scope := _scope.get()) is None:
        raise RuntimeError("run the agent inside `with durable_steps(name):`")
    prefix, counts = scope
    name = (prefix + operation)[:110]  # A name has at most 128 characters.
    counts[name] += 1
    return f"{name}#{counts[name]}"


class StepBackend(JournalCallableOperationBackend[None]):
    async def execute(self, *, name: str, body: Callable[[], Awaitable[Any]], **_: Any) -> Any:
        operation = name.rpartition("__")[2]  # For example, "support__model.request".
        return await current().astep(unique_name(operation), body)


class RaftqDurability(BaseDurabilityCapability[Any]):
    engine_spec = DurabilityEngineSpec(
        engine_name="raftq",
        durable_unit_noun="step",
        durable_container_noun="task",
        codec=JSON_CODEC,
        control_flow_error_types=(Suspended,),
        # These would not be recorded if they were passed to `agent.run`.
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
    )

    @property
    def in_durable_context(self) -> bool:
        return _scope.get() is not None and not self.in_durable_unit

    def get_durable_operation_backend(self) -> StepBackend:
        config = RoleBasedOperationConfig(model=None, event=None, capability=None, tool=None)
        return StepBackend(
            agent_name=self.name, default_model_id=self.default_model_id, config=config
        )

    async def wrap_tool_execute(self, ctx: RunContext[Any], **arguments: Any) -> Any:
        """Put the call's id into its step's name, because parallel calls may start in any order."""
        if not self.in_durable_context:
            return await super().wrap_tool_execute(ctx, **arguments)
        with durable_steps(arguments["call"].tool_call_id):
            return await super().wrap_tool_execute(ctx, **arguments)
