"""Options that most commands share, and the client that is built from them."""

import inspect
import os
import re
import sys
from collections.abc import Callable, Collection, Coroutine
from dataclasses import dataclass, field
from functools import partial
from inspect import Parameter
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, TypeVar, get_args

import typer

from raftq.cli import output
from raftq.cli.output.typer_internals import PlainCommand, PlainGroup

if TYPE_CHECKING:
    from raftq.client import AsyncClient

T = TypeVar("T")
Command = TypeVar("Command", bound=Callable[..., Any])


def option(metavar: str, description: str, *names: str, **settings: Any) -> Any:
    return typer.Option(*names, metavar=metavar, description=description, **settings)


Addresses = Annotated[
    str,
    typer.Option(
        "--address",
        "-a",
        metavar="HOST:PORT",
        envvar="RAFTQ_ADDRESSES",
        show_default=False,
        description="The addresses of any nodes, separated by commas, a raftq:// URL, or the path "
        "of a .url file that contains one. Defaults to raftq.toml, then to local ports 7601 to "
        "7603.",
    ),
]
Timeout = Annotated[
    str, option("DURATION", "The request timeout, such as 500ms or 10s, not counting any --wait.")
]
AsJson = Annotated[bool, typer.Option("--json", description="Print JSON.")]
Yes = Annotated[bool, typer.Option("--yes", "-y", description="Do not ask for confirmation.")]
Group = Annotated[
    int | None,
    option("N", "Use only this Raft group; 0 is the home group.", ge=0, show_default=False),
]


@dataclass
class CommonOptions:
    address: Addresses = ""
    timeout: Timeout = "10s"
    as_json: AsJson = False
    group: int | None = field(default=None, init=False)
    advice: dict[str, str] = field(default_factory=dict[str, str], init=False)
    """The `output.Advice` that the command has added so far."""

    def run(self, body: Callable[["AsyncClient"], Coroutine[Any, Any, T]]) -> T:
        """Run `body` with a client, which sees only `group` if that is given.

        An error is printed, with any `advice` for it, and exits.
        """
        from raftq.cli.inputs.config_file import client_settings
        from raftq.client import AsyncClient

        async def main() -> T:
            settings = client_settings(self.address, os.environ)
            token, tls_ca = settings.credentials(os.environ)
            async with AsyncClient(
                settings.url.locations,
                timeout=self.timeout,
                name="raftq-cli",
                token=token,
                tls_ca=tls_ca,
            ) as client:
                return await body(await group_client(client, self.group, self.timeout))

        return output.run(main, self.advice)


@dataclass
class GroupOptions(CommonOptions):
    group: Group = None


@dataclass
class StreamOptions(CommonOptions):
    as_json: Annotated[bool, typer.Option("--json", description="Print JSON Lines.")] = False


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


class OptionSet(NamedTuple):
    """Options that a command receives as one value, which `read` builds from keyword arguments."""

    options: Collection[Parameter]
    read: Callable[..., object]


class Commands(typer.Typer):
    """A group of commands, which may use three things besides Typer's own parameters.

    - A parameter of type `CommonOptions`, or with an `OptionSet`, stands for several options.
    - An `async` command runs with a `client`, which its parameter `common` connects. A command that
      reads stdin calls `common.run` instead, because asyncio would defer Ctrl-C during the read.
      So does one that validates its options, if it has --group, which contacts the cluster.
    - A `RaftqError` is printed, and sets the exit status.
    """

    def __init__(self, **settings: Any) -> None:
        settings.setdefault("cls", PlainGroup)
        settings.setdefault("no_args_is_help", True)
        super().__init__(**settings)

    def command(self, name: str | None = None, **settings: Any) -> Callable[[Command], Command]:
        register = super().command(name, cls=PlainCommand, **settings)

        def add(command: Command) -> Command:
            register(_callback_of(command))
            return command

        return add


def _callback_of(command: Callable[..., Any]) -> Callable[..., None]:
    """Wrap a command for Typer, which needs one parameter in the signature for each option.

    A parameter that stands for a set of options, such as `CommonOptions`, is expanded into them.
    """
    own = inspect.signature(command).parameters
    option_sets = {name: found for name in own if (found := _option_set(own[name].annotation))}

    def key_of(option: Parameter) -> str:  # Avoid collisions with the command's own parameters.
        return f"{option.name}_" if option.name in own else option.name

    def callback(**kwargs: Any) -> None:
        """Combine each set of options into one argument, and run the command."""
        with output.exit_on_error():
            for name, (options, combine) in option_sets.items():
                values = {option.name: kwargs.pop(key_of(option)) for option in options}
                kwargs[name] = combine(**values)
            if inspect.iscoroutinefunction(command):
                kwargs["common"].run(partial(command, **kwargs))  # `run` supplies `client`.
            else:
                command(**kwargs)

    parameters = [own[name] for name in own if name not in option_sets and name != "client"]
    for options, _ in option_sets.values():
        parameters += [option.replace(name=key_of(option)) for option in options]
    callback.__name__ = command.__name__
    callback.__doc__ = command.__doc__
    callback.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]  # inspect reads it, and typing does not know it.
    return callback


def _option_set(annotation: Any) -> OptionSet | None:
    if isinstance(annotation, type) and issubclass(annotation, CommonOptions):
        return OptionSet(inspect.signature(annotation).parameters.values(), annotation)
    return next((extra for extra in get_args(annotation) if isinstance(extra, OptionSet)), None)


Debug = Annotated[
    bool,
    typer.Option(
        "--debug",
        description="Run tasks one at a time in a single process, without time limits, so that "
        "breakpoint() and debuggers work.",
    ),
]
