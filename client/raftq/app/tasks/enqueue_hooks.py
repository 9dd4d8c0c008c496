"""The part of the hook interface that an enqueue needs. See `raftq.app.hooks` for the rest."""

from collections.abc import Generator, Iterable
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Protocol
from uuid import UUID


@dataclass(slots=True)
class Outgoing:
    """A task that is about to be enqueued. A hook may add headers."""

    task_id: UUID
    name: str
    queue: str
    headers: dict[str, str] = field(default_factory=dict[str, str])


class EnqueueHook(Protocol):
    def enqueuing(self, outgoing: Outgoing) -> None: ...

    def sending(self, queue: str | None, count: int) -> AbstractContextManager[object]: ...


@contextmanager
def entered(contexts: Iterable[AbstractContextManager[object]]) -> Generator[None]:
    """Enter contexts in order, without letting any of them suppress an exception."""
    failure: BaseException | None = None
    with ExitStack() as stack:
        for context in contexts:
            stack.enter_context(context)
        try:
            yield
        except BaseException as error:
            failure = error
            raise
    if failure is not None:
        raise failure
