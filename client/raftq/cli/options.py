"""Options that most commands share, and the client that is built from them."""

import inspect
import os
import re
import sys
from collections.abc import Callable, Coroutine, Mapping
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import typer

from raftq.cli import output

if TYPE_CHECKING:
    from raftq.client import AsyncClient

T = TypeVar("T")

Addresses = Annotated[
    str,
    typer.Option(
        "--address",
        "-a",
        metavar="HOST:PORT",
        envvar="RAFTQ_ADDRESSES",
        show_default=False,
        help="The addresses of any nodes, separated by commas, a raftq:// URL, or the path of a "
        ".url file that contains one. Defaults to raftq.toml, then to local ports 7601 to 7603.",
    ),
]
Timeout = Annotated[
    str,
    typer.Option(
        metavar="DURATION",
        help="The request timeout, such as 500ms or 10s, not counting any --wait.",
    ),
]
AsJson = Annotated[bool, typer.Option("--json", help="Print JSON.")]
Group = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        min=0,
        show_default=False,
        help="Use only this Raft group; 0 is the home group.",
    ),
]


def option(metavar: str, help: str, *names: str, **settings: Any) -> Any:
    return typer.Option(*names, metavar=metavar, help=help, **settings)


def connected(
    addresses: str,
    timeout: str,
    body: Callable[["AsyncClient"], Coroutine[Any, Any, T]],
    *,
    advice: output.Advice = output.NO_ADVICE,
    group: int | None = None,
) -> T:
    """Run `body` with a client, which sees only `group` if that is given.

    An error is printed, with any `advice` for it, and exits.
    """
    from raftq.cli.config_file import client_settings
    from raftq.client import AsyncClient

    async def main() -> T:
        settings = client_settings(addresses, os.environ)
        token, tls_ca = settings.credentials(os.environ)
        async with AsyncClient(
            settings.url.locations,
            timeout=timeout,
            name="raftq-cli",
            token=token,
            tls_ca=tls_ca,
        ) as client:
            return await body(await group_client(client, group, timeout))

    return output.run(main, advice)


async def group_client(client: "AsyncClient", number: int | None, timeout: str) -> "AsyncClient":
    """Return a client of one group, or `client` for None. The home group needs no quorum."""
    if number is None:
        return client
    from raftq.client import Consistency
    from raftq.client.arguments.times import seconds

    # The number of an extra group implies that the installation has several.
    client._directory.home.endpoints.expects_groups |= number > 0
    own = (await client._directory.refresh(seconds(timeout), Consistency.STALE)).number
    if own and own != number:
        output.abort(f"these are the addresses of group {own}", "use those of the home group")
    return client.group(number - own)


def given_bytes(text: str) -> bytes:
    """Return the raw bytes of an argument, or of stdin if the argument is `-`."""
    if text != "-":
        return os.fsencode(text)
    if sys.stdin.isatty():
        output.notify("reading from the keyboard: finish with Ctrl-D, or abort with Ctrl-C")
    return sys.stdin.buffer.read()


def require_name(what: str, name: str) -> None:
    """Exit with a usage error if `name` is not a valid name."""
    from raftq.protocol.fields import NAME_PATTERN
    from raftq.protocol.vocabulary import PATTERN_WORDS

    if not re.match(NAME_PATTERN, name):
        output.abort(f"{what} is {name!r}; it must have {PATTERN_WORDS[NAME_PATTERN]}")


def with_options(
    command: Callable[..., None],
    name: str,
    options: Mapping[str, tuple[Any, object]],
    read: Callable[[dict[str, Any]], object],
) -> Callable[..., None]:
    """Replace the parameter `name` of a command with a group of options.

    Typer reads options from the signature. The wrapper has one parameter for each entry of
    `options` (annotation and default), and passes `read(values)` to the command as `name`.
    """
    own = inspect.signature(command, eval_str=True)

    # Avoid collisions with the command's own parameters.
    keys = {field: f"{field}_" if field in own.parameters else field for field in options}

    def wrapped(**given: Any) -> None:
        together = {field: given.pop(key) for field, key in keys.items()}
        command(**{name: read(together)}, **given)

    parameters: list[inspect.Parameter] = []
    for parameter in own.parameters.values():
        if parameter.name == name:
            parameters += [
                inspect.Parameter(
                    keys[field],
                    inspect.Parameter.KEYWORD_ONLY,
                    default=default,
                    annotation=annotation,
                )
                for field, (annotation, default) in options.items()
            ]
        else:
            parameters.append(parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY))
    wrapped.__name__ = command.__name__
    wrapped.__doc__ = command.__doc__
    wrapped.__annotations__ = {}
    wrapped.__signature__ = own.replace(parameters=parameters)  # type: ignore[attr-defined]  # inspect reads it, and typing does not know it.
    return wrapped
