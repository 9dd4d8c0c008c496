"""`raftq top`: a live view of the leader, replication lag and queues."""

import asyncio
import os
import sys
from typing import Annotated, Final

import typer

from raftq.cli import output
from raftq.cli.inputs.config_file import client_settings
from raftq.cli.inputs.options import Addresses, AsJson, CommonOptions, Timeout, option
from raftq.cli.top.sampling import NodeConnections, Sampler, as_json
from raftq.client import AsyncClient, RaftqError
from raftq.client.arguments.times import seconds

_PIPE_COLUMNS: Final = 1_000
"""Wide enough that output to a pipe is never truncated."""
_INTERVAL_MIN_SECONDS: Final = 0.2


def top(
    interval: Annotated[
        str, option("DURATION", "The refresh interval.", "--interval", "-i")
    ] = "1s",
    once: Annotated[
        bool, typer.Option("--once", description="Sample one interval, print it and exit.")
    ] = False,
    address: Addresses = "",
    json: AsJson = False,
    timeout: Timeout = "2s",
) -> None:
    """Watch the leader, replication lag, and each queue's depth, rates and oldest ready task.

    Rates cover the last five seconds. Each node is queried directly with stale reads, so this also
    works without a quorum. Output to a pipe implies --once, and --json prints one line per sample.
    With several Raft groups, it shows a row for each and adds up their queues.
    Press Ctrl-C to exit.
    """
    pause = max(seconds(interval), _INTERVAL_MIN_SECONDS)
    settings = client_settings(address, os.environ)
    nodes = NodeConnections(settings.dial_settings(os.environ))
    is_live = not once and not json and sys.stdout.isatty()

    async def body(client: AsyncClient) -> None:
        sampler = Sampler(client, nodes, seconds(timeout))
        try:
            if is_live:
                await _show(sampler, pause)
            else:
                await _print(sampler, pause, json=json, once=once or not json)
        except asyncio.CancelledError:
            pass  # Ctrl-C is the normal way to exit.
        finally:
            await nodes.close()

    CommonOptions(address, timeout).run(body)


async def _print(sampler: Sampler, pause: float, *, json: bool, once: bool) -> None:
    """Print every sample, or with `once` only the second, which is the first that has rates."""
    if once:
        await sampler.view()
        await asyncio.sleep(pause)
    while True:
        view = await sampler.view()
        if json:
            output.print_json(as_json(view))
        else:
            from rich.console import Console

            from raftq.cli.top.screen import draw

            console = Console()
            if not console.is_terminal:
                console = Console(width=_PIPE_COLUMNS)
            console.print(draw(view, console.width, None))
        if once:
            return
        await asyncio.sleep(pause)


async def _show(sampler: Sampler, pause: float) -> None:
    """Redraw the screen for every sample. While no node answers, show a warning and continue."""
    from rich.console import Console
    from rich.live import Live

    from raftq.cli.top.screen import draw

    console = Console()
    newest = await sampler.view()
    with Live(
        draw(newest, *console.size), console=console, screen=True, auto_refresh=False
    ) as live:
        while True:
            await asyncio.sleep(pause)
            warning = None
            try:
                newest = await sampler.view()
            except RaftqError as error:
                warning = f"no node answers: {output.safe(error.message)}"
            live.update(draw(newest, *console.size, warning), refresh=True)
