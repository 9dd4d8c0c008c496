"""`raftq node`: check a single node over HTTP."""

import os
from typing import Annotated

import typer

from raftq.cli.inputs.config_file import client_settings
from raftq.cli.inputs.options import AsJson, Commands
from raftq.cli.readiness import DEFAULT_HTTP, DEFAULT_SECONDS, report

app = Commands(help="Check a single node.")


@app.command()
def ready(
    http: Annotated[
        str, typer.Option(envvar="RAFTQ_HTTP", description="The node's HTTP address.")
    ] = DEFAULT_HTTP,
    timeout: Annotated[
        float, typer.Option(ge=0.001, le=600, description="In seconds.")
    ] = DEFAULT_SECONDS,
    as_json: AsJson = False,
) -> None:
    """Exit with status 0 if a node is ready to serve requests, and 1 otherwise.

    Intended for health checks, so no token is needed. Uses TLS if RAFTQ_TLS_CA is set, or
    tls_ca in raftq.toml or in the URL of RAFTQ_ADDRESSES.
    """
    tls_ca = client_settings("", os.environ).tls_ca.value
    raise typer.Exit(report(http, timeout, tls_ca, as_json=as_json))
