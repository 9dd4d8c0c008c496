"""`run.again`, after which the task starts a new round with other arguments and no records."""

from collections.abc import Mapping
from dataclasses import dataclass

from raftq.app.durable.run.attempt import DurableAttempt, LeasedRun
from raftq.app.durable.run.state import RunState
from raftq.app.durable.run.stops import Stop
from raftq.app.errors import InvalidStep
from raftq.app.tasks.arguments import CallArguments
from raftq.app.tasks.drafts import in_parts
from raftq.app.tasks.stored_arguments import keep_unknown_fields
from raftq.app.tasks.task import Invocation
from raftq.protocol.commands import AgainItem
from raftq.protocol.versions import Since


@dataclass(frozen=True, slots=True, repr=False)
class NextRound:
    """What `run.again` returns, for the task's function to return."""

    args: tuple[object, ...]
    kwargs: Mapping[str, object]


def again(
    attempt: DurableAttempt, state: RunState, args: tuple[object, ...], kwargs: Mapping[str, object]
) -> NextRound:
    """Implement `run.again`: return the value that the task returns to start a new round."""
    if (step := attempt.current_step) is not None:
        raise InvalidStep(
            f"run.again cannot be used inside step {step.name!r}; return it from the task itself"
        )
    state.require_nodes_since(Since.ROUNDS, "run.again")
    state.has_called_again = True
    return NextRound(args, kwargs)


def start_round_if_requested(
    state: RunState, run: LeasedRun, invocation: Invocation, result: object
) -> None:
    """If the function ended with `return run.again(…)`, stop the run to start the next round.

    Raises:
        InvalidStep: The function called `run.again`, but its `result` is something else.
        InvalidArguments: The arguments do not match the function.
    """
    if not state.has_called_again or state.stop is not None:
        return
    if not isinstance(result, NextRound):
        raise InvalidStep(
            "the task called run.again but returned something else; write `return run.again(…)`"
        )
    # The next round has new arguments, but keeps the headers and the options of this one.
    payload = invocation.task._payload(
        result.args,
        result.kwargs,
        invocation.headers,
        invocation.own_timeout_ms,
        has_backoff=invocation.has_backoff,
        inherited_secrets=invocation.secret_places,
    )
    # An argument that is passed on unchanged keeps the stored fields that this code does not know.
    payload = keep_unknown_fields(invocation, CallArguments(result.args, result.kwargs), payload)
    item = AgainItem(run.token, payload, in_parts(run.follow_ups))
    state.stop_unless_stopped(Stop("the task starts a new round", item))
