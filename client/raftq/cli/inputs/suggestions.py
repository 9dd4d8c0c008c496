"""Suggests the nearest queue or task when a name or an id is not found."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from typing import Final, NoReturn
from uuid import UUID

from raftq.cli import output
from raftq.client import AsyncClient, Consistency, QueueStatus, RaftqError
from raftq.client.arguments.error_messages import did_you_mean
from raftq.client.arguments.ids import task_uuid
from raftq.protocol import limits
from raftq.protocol.errors import ForgottenTask, InvalidRequest, UnknownTask
from raftq.protocol.placement import HOME
from raftq.protocol.task_ids import uuid_in

_SEARCH_SECONDS: Final = 1.0
_PAGES_MAX: Final = 20
_PREFIX_MIN: Final = 8
_CHARACTERS_WRONG_MAX: Final = 2


async def home_queues(client: AsyncClient) -> list[QueueStatus]:
    """Return every queue and its settings, without waiting for extra groups or counting them."""
    return await client.group(HOME).queues()


async def require_queue(client: AsyncClient, name: str, *, advice: str = "") -> None:
    """Exit with status 3, suggesting a similar name, if the queue does not exist."""
    names = [queue.queue for queue in await home_queues(client)]
    if name not in names:
        no_queue(name, names, advice=advice)


def no_queue(name: str, names: list[str], *, advice: str = "") -> NoReturn:
    hint = advice or "`raftq queue list` shows all"
    output.abort(
        f"there is no queue {name!r}{did_you_mean(name, names)}", hint, output.EXIT_NOT_FOUND
    )


async def read_id(client: AsyncClient, text: str) -> UUID:
    """Parse a task id. If it is malformed, suggest a similar one and exit with status 2."""
    try:
        return task_uuid(text)
    except InvalidRequest as error:
        near = await nearest_task(client, text)
        output.abort(f"invalid task id {text!r}{_suggestion(near)}" if near else error.message)


@asynccontextmanager
async def named_task(client: AsyncClient, text: str) -> AsyncGenerator[UUID]:
    """Yield a task's id. If the block finds no such task, the error suggests a similar id."""
    try:
        yield await read_id(client, text)
    except UnknownTask as error:
        raise await explain_unknown(client, text, error) from None


async def explain_unknown(client: AsyncClient, text: str, error: UnknownTask) -> RaftqError:
    """Name the task as the user did, and add a similar id, because it may be a UUID's prefix."""
    if isinstance(error, ForgottenTask):
        return error
    uuid = uuid_in(text)
    near = await nearest_task(client, str(uuid or text))
    return UnknownTask(f"there is no task {uuid or repr(text)}{_suggestion(near)}", **error.facts)


def _suggestion(near: UUID | None) -> str:
    return "" if near is None else f" (did you mean {near}?)"


async def nearest_task(client: AsyncClient, text: str) -> UUID | None:
    """Search a bounded number of tasks for an id that resembles a mistyped or truncated one."""
    wanted = text.replace("-", "").strip().lower()
    # A suggestion is optional, so the original error is reported without it.
    with suppress(TimeoutError, RaftqError):
        async with asyncio.timeout(_SEARCH_SECONDS):
            after = 0
            for _ in range(_PAGES_MAX):
                page = await client.tasks_page(
                    after=after,
                    count_max=limits.TASKS_PER_SWEEP_MAX,
                    consistency=Consistency.STALE,
                )
                for status in page.tasks:
                    if _is_near(wanted, status.id.hex()):
                        return UUID(bytes=status.id)
                if page.next_after is None:
                    break
                after = page.next_after
    return None


def _is_near(wanted: str, known: str) -> bool:
    """Return whether `wanted` is a prefix of `known`, or differs in at most two adjacent places."""
    if len(wanted) >= _PREFIX_MIN and known.startswith(wanted):
        return True
    front = _common_prefix_length(wanted, known)
    back = _common_prefix_length(wanted[front:][::-1], known[front:][::-1])
    longer = max(len(wanted), len(known))
    return front + back >= longer - _CHARACTERS_WRONG_MAX


def _common_prefix_length(one: str, other: str) -> int:
    """Return the length of the common prefix."""
    pairs = zip(one, other, strict=False)
    return next((at for at, (a, b) in enumerate(pairs) if a != b), min(len(one), len(other)))
