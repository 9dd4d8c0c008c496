"""Marks the `Secret` arguments of a call whose producer did not know the task's declaration."""

import logging
from contextlib import suppress

from raftq.app.errors import InvalidArguments
from raftq.app.execution.outcomes import RequeueTask
from raftq.app.execution.run import Run
from raftq.app.serialization.envelope import Envelope
from raftq.app.tasks.arguments import Arguments, CallArguments
from raftq.client.async_client import AsyncClient
from raftq.protocol.errors import LeaseLost, RaftqError, RequestError
from raftq.protocol.wire.encoded import SERIALIZER
from raftq.protocol.wire.envelope import by_place

_log = logging.getLogger(__name__)


def unmarked_places(arguments: Arguments, stored: Envelope) -> list[int | str]:
    """Return the positions and keywords of the secrets that a stored call would show."""
    if stored.extras.serializer == SERIALIZER or not arguments.secret_names:
        return []
    marked = set(stored.extras.secret)
    return [place for place in _secret_places(arguments, stored) if place not in marked]


def _secret_places(arguments: Arguments, stored: Envelope) -> list[int | str]:
    skipped = 0 if stored.extras.takes is None else 1
    with suppress(KeyError, InvalidArguments):
        return arguments.secret_places(CallArguments(stored.args, stored.kwargs, skipped))
    # The call does not fit the function. Unless another version of the App has validated it, an
    # unknown keyword may be a misspelled secret, and a surplus argument may have shifted one.
    places: list[int | str] = []
    keywords = [CallArguments((), {key: value}) for key, value in stored.kwargs.items()]
    for part in [CallArguments(stored.args, {}, skipped), *keywords]:
        try:
            places += arguments.secret_places(part)
        except KeyError, InvalidArguments:
            if stored.extras.is_json or stored.extras.edited:
                places += by_place(part.args, part.kwargs)
    return places


async def mark_secrets(client: AsyncClient, run: Run, places: list[int | str]) -> None:
    """Commit the marks before the function runs, so that they precede every outcome in the log.

    Raises:
        RequeueTask: The lease has ended, or the cluster is unavailable.
    """
    try:
        await client._mark_secrets(run.token, *places)
    except LeaseLost:
        raise RequeueTask("its lease has ended", is_known=True) from None
    except RequestError as error:  # A node is older. Tasks must keep running during an upgrade.
        _log.debug("secrets_not_marked", extra={**run._log_fields, "error": str(error)})
    except RaftqError as error:
        raise RequeueTask(f"could not mark the secret arguments: {error}") from None
