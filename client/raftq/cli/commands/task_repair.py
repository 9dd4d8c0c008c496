"""`raftq task repair`: run only the failed steps of dead durable tasks again."""

import sys
from typing import Annotated, Final
from uuid import UUID

import typer

from raftq.cli import output
from raftq.cli.bulk.actions import Descendants, Effect, given_ids
from raftq.cli.inputs.options import CommonOptions, Yes
from raftq.cli.inputs.suggestions import named_task
from raftq.cli.output.task_text import step_names
from raftq.client import AsyncClient, Conflict, RequestError
from raftq.protocol.repairs import RepairPlan

_WARNING: Final = (
    "warning: do not repair a task if one of these steps has undone or replaced earlier work, as a "
    "refund does. The worker checks that before it runs a step, but its check can miss a refund"
)
_OUTCOME: Final = (
    "a worker now checks the repair, and `raftq task show {id} --wait 1m` shows the outcome. If "
    'the worker rejects it, the task is dead again with the error "the task was not repaired". '
    "A worker before 0.4.0 ignores it, and the task is dead with its old error"
)


def repair(
    common: CommonOptions,
    task_ids: Annotated[
        list[str],
        typer.Argument(metavar="TASK_ID", description="Task ids, or - to read them from stdin."),
    ],
    dry_run: Annotated[bool, typer.Option("--dry-run", description="Only list the steps.")] = False,
    yes: Yes = False,
) -> None:
    """Run only the failed steps of dead durable tasks again, after a confirmation.

    A task keeps its successful steps and all idempotency keys. The command first lists the failed
    steps and those that succeeded later. Do not confirm if one of them has undone or replaced
    earlier work. It needs the role operate.
    """
    texts = given_ids(task_ids)
    plans: dict[UUID, RepairPlan] = {}
    errors: dict[UUID, RequestError] = {}

    async def plan_all(client: AsyncClient) -> int:
        for text in texts:
            async with named_task(client, text) as id:
                try:
                    plans[id] = await client.plan_repair(id)
                except Conflict as error:
                    reject(id, error)
        return await Effect.RESUME.affected(client, list(plans))

    async def request_all(client: AsyncClient) -> None:
        for id, plan in plans.items():
            try:
                await client.repair(plan)
            except RequestError as error:
                reject(id, error)

    def reject(id: UUID, error: RequestError) -> None:
        errors[id] = error
        output.notify(f"raftq: {id}: {output.error_sentence(error)}")

    common.advice["forbidden"] = "a repair needs a token with the role operate for the task's queue"
    resumes = common.run(plan_all)
    must_ask = not (yes or dry_run)
    if plans and (must_ask or not common.as_json):
        # The list goes where the question goes, so that it is visible if stdout is redirected.
        _print_plans(list(plans.values()), resumes, to_stderr=must_ask)
    if plans and not dry_run:
        if must_ask:
            _confirm(len(plans))
        common.advice["outcome_unknown"] = "`raftq task show` shows which tasks are still dead"
        common.run(request_all)
    if common.as_json:
        tasks = [_task_json(id, plans.get(id), errors.get(id)) for id in {**plans, **errors}]
        output.print_json({"tasks": tasks, "dry_run": dry_run, "resumes": resumes})
    elif not dry_run and (requested := [id for id in plans if id not in errors]):
        print(f"{output.counted(len(requested), 'repair')} requested", flush=True)
        output.notify(_OUTCOME.format(id=requested[0] if len(requested) == 1 else "ID"))
    if errors:
        raise typer.Exit(output.exit_code(next(iter(errors.values()))))


def _print_plans(plans: list[RepairPlan], resumes: int, *, to_stderr: bool) -> None:
    for plan in plans:
        text = (
            f"{plan.uuid}\n"
            f"  failed, and may run again with the same keys: {step_names(plan.failed)}\n"
            f"  succeeded later, and will be kept: {step_names(plan.later)}"
        )
        print(text, file=sys.stderr if to_stderr else sys.stdout, flush=True)
    if resumes:
        output.notify(Descendants(Effect.RESUME, resumes).text("would"))
    output.notify(_WARNING)


def _confirm(count: int) -> None:
    if not sys.stdin.isatty():
        output.abort("nothing was changed: check the listed steps, and pass --yes to confirm")
    question = f"{output.counted(count, 'task')} will be repaired. Continue?"
    typer.confirm(question, abort=True, err=True)


def _task_json(id: UUID, plan: RepairPlan | None, error: RequestError | None) -> dict[str, object]:
    return {
        "id": str(id),
        "failed": plan.failed if plan else [],
        "later": plan.later if plan else [],
        "error": error.code if error else None,
    }
