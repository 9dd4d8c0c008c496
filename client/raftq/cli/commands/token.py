"""`raftq token`: create API tokens, and show where they are accepted."""

from datetime import UTC, datetime, timedelta
from typing import Annotated

import typer

from raftq.cli import output
from raftq.cli.inputs.options import AsJson, Commands, CommonOptions, option, require_name
from raftq.client.arguments.times import seconds
from raftq.protocol.auth.credentials import new_token, token_hash
from raftq.protocol.auth.grants import Grant, Role, patterns_of, roles_of

_SECONDS_MAX = 100 * 365 * 86_400

app = Commands(help="Create and list API tokens.")


@app.command()
def new(
    name: Annotated[
        str | None,
        typer.Argument(description="A name for logs and for revoking it. Defaults to its role."),
    ] = None,
    role: Annotated[
        list[str] | None,
        typer.Option(description=f"{', '.join(Role)}. Repeatable. Defaults to admin."),
    ] = None,
    queue: Annotated[
        list[str] | None,
        option("PATTERN", "Restrict it to these queues, such as 'mail.*'. Repeatable."),
    ] = None,
    expires: Annotated[str | None, option("DURATION", "How long it is valid, such as 90d.")] = None,
    as_json: AsJson = False,
) -> None:
    """Create an API token, and print it once together with its line for the tokens file.

    Give the token to the client, in RAFTQ_TOKEN or in the file named by RAFTQ_TOKEN_FILE. Add the
    line to the tokens_file of every node. The line is not secret.
    """
    roles, queues = roles_of(",".join(role or ["admin"])), patterns_of(",".join(queue or ["*"]))
    until = None
    if expires is not None:
        until = datetime.now(UTC) + timedelta(seconds=min(seconds(expires), _SECONDS_MAX))
    name = str(roles[0]) if name is None else name
    require_name("name", name)
    secret = new_token()
    grant = Grant(name, token_hash(secret), roles, queues, until)
    fields = {"name": name, "token": secret, "line": grant.line}
    output.print_result(fields, fields, as_json)


@app.command("list")
def list_tokens(
    common: CommonOptions,
    name: Annotated[
        str | None, typer.Argument(description="Show only the tokens with this name.")
    ] = None,
) -> None:
    """Show which nodes accept each API token. This asks every node of every Raft group.

    Needs the role view for all queues, but no leader. Exits with status 4 if the tokens of a node
    are unknown, and with 1 if a node has no tokens file. With status 0 the list is complete, even
    if it is empty.
    """
    from raftq.cli.checks.token_survey import survey_tokens
    from raftq.cli.checks.token_table import print_tokens

    if name is not None:
        require_name("name", name)
    survey = output.run(lambda: survey_tokens(common.address, seconds(common.timeout)))
    raise typer.Exit(print_tokens(survey, name, as_json=common.as_json))
