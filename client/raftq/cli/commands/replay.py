"""`raftq replay`: check the cluster's tasks against local code before it is deployed."""

import logging
import os
import sys
from contextlib import ExitStack, closing, redirect_stdout
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer

from raftq.app.deployment_check.files import RecordsWriter
from raftq.app.deployment_check.records import TaskRecords
from raftq.app.deployment_check.replayer import Replayer, ReplayReport, diverted
from raftq.app.deployment_check.survey import DeclaredPatchUse, DeploymentSurvey, PatchUse, shape_of
from raftq.app.hooks.lifespan import open_in_worker
from raftq.app.jobs.connections import Connections
from raftq.cli import output
from raftq.cli.bulk.progress import progress
from raftq.cli.commands.doctor import print_finding
from raftq.cli.commands.task_list import read_tasks
from raftq.cli.commands.worker import Includes, with_modules
from raftq.cli.inputs.filters import Filters
from raftq.cli.inputs.options import AsJson, CommonOptions, Timeout, option
from raftq.cli.inputs.suggestions import require_queue
from raftq.client import AsyncClient, FilterKeywords
from raftq.client.arguments.times import seconds
from raftq.common.paths import expand_home
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import TERMINAL_STATES, TaskState
from raftq.protocol.replies import Finding
from raftq.worker.loop.settings import WorkerSettings
from raftq.worker.supervision.validation import load_and_validate

_NEXT_STAGES: Final = {
    "patches": "delete the `if` and move the name to retired_patches",
    "retired_patches": "you may move the name to dropped_patches, if older code never returns",
    "dropped_patches": "remove the name",
}


def replay(
    where: Filters,
    target: Annotated[
        str, typer.Argument(metavar="APP", description="The new code, such as shop:app.")
    ],
    include: Includes = None,
    serves: Annotated[list[str] | None, option("QUEUE", "An undeclared queue of this App.")] = None,
    accept_late: Annotated[
        bool,
        typer.Option(
            "--accept-late", description="Report steps that would run late only as notes."
        ),
    ] = False,
    time_limit: Annotated[str, option("DURATION", "The time limit of one replay.")] = "30s",
    working_hooks: Annotated[
        bool,
        typer.Option("--working-hooks", description="Enter the hooks' working contexts first."),
    ] = False,
    save: Annotated[Path | None, option("DIRECTORY", "Save one task per step sequence.")] = None,
    decrypt: Annotated[
        bool, typer.Option("--decrypt", description="Save without encryption.")
    ] = False,
    reveal_secrets: Annotated[
        bool,
        typer.Option("--reveal-secrets", description="Save secrets and exception attributes too."),
    ] = False,
    address: Annotated[str, option("HOST:PORT", "Overrides the App's.", "--address", "-a")] = "",
    timeout: Timeout = "10s",
    as_json: AsJson = False,
) -> None:
    """Check what local code would do to the cluster's tasks and schedules.

    Tasks with records are replayed up to their first new step, so their code outside of steps runs
    here. The others are only decoded. Nothing in the cluster changes. The exit status is 1 if
    there is a problem.
    """
    if (decrypt or reveal_secrets) and save is None:
        output.abort("--decrypt and --reveal-secrets need --save DIRECTORY")
    states = [state for state in TaskState if state not in TERMINAL_STATES]
    selected: FilterKeywords = {"states": states, **where}
    saved: set[object] = set()

    def save_if_new(records: TaskRecords, report: ReplayReport) -> None:
        """With --save, write a task's records unless a saved task took the same code path."""
        if save is not None and (code_path := shape_of(records)) not in saved:
            path = expand_home(save) / f"{records.status.uuid}.json"
            try:
                RecordsWriter(app, decrypt, reveal_secrets).write(records, report, path)
                saved.add(code_path)
            except InvalidRequest as error:
                output.notify(error.message)
            except OSError as error:
                raise InvalidRequest(f"cannot write {path}: {error.strerror}") from None

    async def body(client: AsyncClient) -> DeploymentSurvey:
        total = (await read_tasks(client, selected, 0, newest_first=False)).matched
        with diverted(Connections):
            queues = [*plan.queues, *(serves or ())]
            survey = DeploymentSurvey(app, client, replayer, queues, save_if_new)
            survey.check_patch_names()
            async with open_in_worker(app.hooks if working_hooks else (), replayer.loop):
                with progress(total, "checked", quiet_max=0) as update:
                    await survey.check_tasks(selected, update)
            if where.keys() <= {"queue", "name"}:
                await survey.check_schedules(where.get("queue"), where.get("name"))
        if "queue" in where and not (total or survey.counts["schedules"]):
            await require_queue(client, where["queue"])
        return survey

    async def with_apps_client() -> DeploymentSurvey:
        async with app.new_async_client("raftq-cli") as client:
            return await body(client)

    with redirect_stdout(sys.stderr), ExitStack() as stack:
        app, plan = load_and_validate(WorkerSettings(target=with_modules(target, include)))
        replayer = stack.enter_context(closing(Replayer(app, seconds(time_limit))))
        logging.disable(logging.WARNING)  # Every replay would repeat the task's log lines.
        stack.callback(logging.disable, logging.NOTSET)
        uses_app = (app.addresses or app.token or app.tls_ca) and not address
        common = CommonOptions(address, timeout)
        survey = output.run(with_apps_client) if uses_app else common.run(body)
    if save is not None:
        output.notify(f"saved {output.counted(len(saved), 'task')} in {save}")
    for group in survey.groups.values():
        if accept_late and group.kind == "late":
            group.is_notice, group.advice = True, "no change after that step has been checked"
    status = _report(survey, is_filtered=bool(where), as_json=as_json)
    if replayer.timeouts:  # Python would wait for the threads in which those replays hang.
        sys.stdout.flush()
        os._exit(status)
    raise typer.Exit(status)


def _report(survey: DeploymentSurvey, *, is_filtered: bool, as_json: bool) -> int:
    counts, counted = survey.counts, output.counted
    groups = sorted(survey.groups.values(), key=lambda x: (x.is_notice, -x.count, x.task))
    problems = sum(not group.is_notice for group in groups)
    doubt = "the filters may hide some" if is_filtered else ""
    if counts["incomplete"]:
        doubt = f"{counted(counts['incomplete'], 'replay')} ended early"
    patches = sorted(survey.patches.values(), key=lambda patch: patch.name)
    for patch in patches:
        patch.is_removable = not (patch.old_tasks or patch.dead_tasks or doubt)
    declared = list(survey.declared_patches.values())
    for use in declared:
        use.can_advance = not (use.tasks or use.dead_tasks or doubt)
    if as_json:
        fields = {"is_safe": not problems, **counts, "findings": groups, "patches": patches}
        output.print_json(msgspec.to_builtins({**fields, "declared_patches": declared}))
    else:
        for group in groups:
            subject = f"`{group.task}` {group.subject}" if group.task else group.subject
            text = f"{counted(group.count, subject)} {group.text}\n  example: {group.example}"
            print_finding(Finding(group.kind, text, group.advice, is_note=group.is_notice))
        for patch in patches:
            print(f"patch {patch.name!r}: {_patch_text(patch, doubt)}")
        for use in declared:
            print(f"patch {use.name!r} of `{use.task}`: {_stage_text(use, doubt)}")
        print(
            f"{counted(problems, 'problem')} in {counted(counts['tasks'], 'task')} "
            f"({counts['replayed']:,} with records) and {counted(counts['schedules'], 'schedule')}"
        )
    return output.EXIT_FAILED if problems else 0


def _stage_text(use: DeclaredPatchUse, caveat: str) -> str:
    if use.can_advance:
        return f"once every worker has this release, {_NEXT_STAGES[use.declared_in]}"
    needed = "its name" if use.declared_in == "dropped_patches" else "its old branch"
    tasks = output.counted(use.tasks, "task")
    if use.dead_tasks:
        tasks += f" and {output.counted(use.dead_tasks, 'dead task')}"
    text = f"{tasks} may still need {needed}"
    return f"{text}, but {caveat}" if caveat else text


def _patch_text(patch: PatchUse, caveat: str) -> str:
    """Report whether tasks still need a patch's old branch. `caveat` is why more of them may."""
    if patch.is_removable:
        return "no task needs its old branch; delete the `if` once every worker has the patch"
    text = f"{output.counted(patch.old_tasks, 'task')} would take the old branch"
    if patch.dead_tasks:
        text += f", and {output.counted(patch.dead_tasks, 'dead task')} after a retry"
    return f"{text}, but {caveat}" if caveat else text
