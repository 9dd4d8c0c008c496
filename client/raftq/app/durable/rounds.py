"""`run.again`, which ends a run so that the task starts a new round with other arguments."""

from collections.abc import Mapping
from dataclasses import dataclass

from raftq.app.durable.journal import DurableRun, StepJournal
from raftq.app.durable.state import Milestone, Stop
from raftq.app.errors import InvalidStep
from raftq.app.tasks.drafts import in_parts
from raftq.app.tasks.task import Invocation
from raftq.protocol.commands import AgainItem, EndRuns


@dataclass(frozen=True, slots=True, repr=False)
class NextRound:
    """What `run.again` returns, for the task's function to return."""

    args: tuple[object, ...]
    kwargs: Mapping[str, object]


def again(
    journal: StepJournal, args: tuple[object, ...], kwargs: Mapping[str, object]
) -> NextRound:
    if (step := journal.attempt.current_step) is not None:
        raise InvalidStep(
            f"run.again cannot be used inside step {step.name!r}; return it from the task itself"
        )
    journal.state.require_nodes_with(EndRuns, "run.again")
    journal.state.reach(Milestone.CALLED_AGAIN)
    return NextRound(args, kwargs)


def start_round(run: DurableRun, invocation: Invocation, result: object) -> None:
    """Stop a run whose function has called `again` and then returned `result`.

    Raises:
        InvalidStep: The function has dropped the call.
        InvalidArguments: The arguments do not match the function.
    """
    journal = run._journal
    assert journal is not None
    if journal.state.stop is not None:
        return
    if not isinstance(result, NextRound):
        raise InvalidStep(
            "the task called run.again but returned something else; write `return run.again(…)`"
        )
    payload = invocation.task._payload(
        result.args,
        result.kwargs,
        invocation.headers,
        invocation.own_timeout_ms,
        has_backoff=invocation.has_backoff,
        inherited_secrets=invocation.secret_places,
    )
    item = AgainItem(run.token, payload, in_parts(run.follow_ups))
    journal.state.request_stop(Stop("the task starts a new round", item))
