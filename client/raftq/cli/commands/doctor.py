"""`raftq doctor`: find problems with nodes and queues, and suggest fixes."""

import asyncio
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import typer
from msgspec.structs import replace

from raftq.cli import output
from raftq.cli.checks.reached_quotas import QUOTA_REACHED, quota_findings
from raftq.cli.checks.survey import (
    UNAVAILABLE,
    GroupReport,
    Survey,
    finding_text,
    in_group,
    installation_findings,
    survey,
    survey_groups,
)
from raftq.cli.checks.token_survey import survey_tokens
from raftq.cli.inputs.options import CommonOptions
from raftq.cli.output import terminal, times
from raftq.client import AsyncClient, QueueStatus, RaftqError, RequestError
from raftq.client.arguments.times import seconds
from raftq.protocol.auth.token_notes import token_notes
from raftq.protocol.groups import GroupState
from raftq.protocol.placement import HOME
from raftq.protocol.replies import Finding

_LATE_MS: Final = 5 * 60_000
_TOKENS_STEP_SECONDS: Final = 2.0


async def doctor(client: AsyncClient, common: CommonOptions) -> None:
    """Check every node and queue, and report problems with advice on how to fix them.

    Changes nothing. Exits with status 0 if the cluster is healthy, 4 if no leader answers in one
    of its Raft groups, and 1 for any other problem, which includes dead tasks and tasks that hang,
    fail often or have slowed down sharply.
    """
    home, about_tokens = await asyncio.gather(survey(common.address), _token_notes(common.address))
    answers, findings = home
    leader = next((answer.leader for answer in answers if answer.leader), None)
    if leader:
        findings.extend(await _work_findings(client.group(HOME)))
    elif answers:
        with suppress(RaftqError):
            await client.cluster()  # The handshake reports whether there are other groups.
    groups = 1
    if client._directory.has_groups:
        for index, finding in enumerate(findings):
            if not leader or finding.code == QUOTA_REACHED:  # The other groups are not affected.
                findings[index] = replace(finding, text=f"home group: {finding.text}")
        groups = await _check_groups(client, common.address, seconds(common.timeout), home)
    findings.extend(about_tokens)
    is_well = leader is not None and all(finding.is_note for finding in findings)
    if common.as_json:
        output.print_json({"is_well": is_well, "findings": [output.json_of(x) for x in findings]})
    else:
        if is_well:
            leads = f", {leader} leads" if groups == 1 else f" in {groups} groups"
            print(f"all is well: {output.counted(len(answers), 'node')}{leads}")
        for finding in sorted(findings, key=lambda finding: finding.is_note):
            print_finding(finding)
    if not is_well:
        is_available = leader and all(finding.code != UNAVAILABLE for finding in findings)
        raise typer.Exit(output.EXIT_FAILED if is_available else output.EXIT_UNAVAILABLE)


async def _token_notes(address: str) -> list[Finding]:
    try:
        return token_notes((await survey_tokens(address, _TOKENS_STEP_SECONDS)).nodes)
    except RaftqError:  # The other checks report silent nodes, and a role is not a problem.
        return []


async def _check_groups(client: AsyncClient, address: str, timeout: float, home: Survey) -> int:
    """Add the nodes and findings of the extra groups to `home`. Return the number of groups."""

    async def check(group: GroupReport) -> Survey:
        known = group.status or group.entry
        answers, findings = await survey(
            address, group.addresses, known.cluster_id if known else ""
        )
        if group.error is None:
            work = await _work_findings(client.group(group.number))
            # The home group has already reported a paused queue.
            findings += [finding for finding in work if finding.code != "paused"]
        return Survey(answers, [in_group(finding, group.number) for finding in findings])

    try:
        reports = await survey_groups(client, timeout)
    except RaftqError as error:
        home.findings.append(Finding(error.code, f"cannot list the groups: {error}", ""))
        return 1
    home.findings.extend(installation_findings(reports))
    extra = [report for report in reports[1:] if report.state is not GroupState.RETIRED]
    for answers, findings in await asyncio.gather(*map(check, extra)):
        # Every group of a spread queue finds the same slowdown. The advice names task and queue.
        slow = {finding.advice for finding in home.findings if finding.code == "slow_task"}
        home.findings.extend(finding for finding in findings if finding.advice not in slow)
        if any(answer.leader for answer in home.answers):  # Their leaders cannot replace home's.
            home.answers.extend(answers)
    return 1 + len(extra)


async def _work_findings(client: AsyncClient) -> list[Finding]:
    try:
        queues = await client.queues()
    except RaftqError as error:
        return [Finding(error.code, f"cannot list the queues: {error}", "")]
    findings = [finding for queue in queues for finding in _queue_findings(queue)]
    return findings + await quota_findings(client, queues) + await _task_findings(client)


async def _task_findings(client: AsyncClient) -> list[Finding]:
    try:
        report = await client.findings()
    except RaftqError as error:
        # An older node or a token's role is not a problem of the cluster.
        is_note = isinstance(error, RequestError)
        text = f"failing tasks and schedules were not checked: {output.error_sentence(error)}"
        return [Finding("not_checked", text, "", is_note=is_note)]
    findings = [Finding(row.code, row.text, row.advice) for row in report.findings]
    findings += [Finding(row.code, row.text, row.advice, is_note=True) for row in report.notes]
    if report.coverage.notice:
        findings.append(Finding("incomplete_history", report.coverage.notice, "", is_note=True))
    return findings


def print_finding(finding: Finding) -> None:
    """Print a finding wrapped to the terminal, with color only on the text before its advice."""
    headline_tone: terminal.Tone = "dim" if finding.is_note else "bad"
    for index, text in enumerate(finding_text(finding).split("\n")):
        tone: terminal.Tone = headline_tone if index == 0 else "plain"
        for line in terminal.fold(output.safe(text), terminal.width_of(sys.stdout), "  "):
            print(terminal.paint(line, tone, sys.stdout))


def _queue_findings(queue: QueueStatus) -> Iterator[Finding]:
    name, now = queue.queue, times.now_ms()
    if dead := queue.counts.get("dead"):
        text = f"queue {name} has {output.counted(dead, 'dead task')}"
        yield Finding("dead_tasks", text, f"`raftq task list -q {name} -s dead`")
    if queue.retrying:
        text = f"queue {name} has {output.counted(queue.retrying, 'task')} waiting for a retry"
        advice = f"`raftq search -q {name} -s retrying`"
        yield Finding("retrying_tasks", text, advice, is_note=True)  # One retry is normal.
    waited_ms = now - (queue.oldest_ready_at_ms or now)
    if queue.settings.paused:
        advice = f"`raftq queue resume {name}`"
        yield Finding("paused", f"queue {name} is paused", advice, is_note=True)
    elif waited_ms > _LATE_MS:
        text = f"the next task of queue {name} has waited for {times.span(waited_ms)}"
        yield Finding("late", text, f"`raftq worker list -q {name}`, `raftq queue show {name}`")
