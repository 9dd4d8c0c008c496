"""Methods for topics: a task is published once, and each matching binding receives a copy."""

from typing import Unpack, cast

from msgspec import structs

from raftq.client.arguments.task_options import (
    PreparedKeywords,
    TaskKeywords,
    given_options,
    make_task,
)
from raftq.client.arguments.times import Duration
from raftq.client.methods.queries import QueryMethods
from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import Consistency
from raftq.protocol.replies import Done
from raftq.protocol.topics import (
    Bind,
    Binding,
    BindingList,
    BindingsCall,
    Copy,
    Publish,
    Published,
    Unbind,
    with_overrides,
)


class TopicMethods(QueryMethods):
    async def publish(
        self,
        topic: str,
        payload: bytes,
        *,
        timeout: Duration | None = None,
        **options: Unpack[TaskKeywords],
    ) -> list[Copy]:
        """Enqueue a copy of a task for each listener of a topic, atomically; return the copies.

        Example:
            >>> _ = client.bind("billing", "orders.*")
            >>> [copy.queue for copy in client.publish("orders.created", b"42")]
            ['billing']

        Args:
            topic: Words separated by dots.
            payload: The payload of each copy.
            options: The `TaskKeywords` of each copy, which override those of its binding. A retry
                with the same `id` creates no duplicates. The errors are those of `enqueue`.
        """
        call = Publish(topic, make_task(self._ids.new(), payload, options))
        given = {"delay_ms" if name == "delay" else name for name in given_options(options)}
        if (overriding := with_overrides(call, given)) is not call and (
            reply := await self._call_if_known(overriding, Published, timeout)
        ):
            return reply.tasks
        return (await self._call(call, Published, timeout)).tasks

    async def bind(
        self,
        queue: str,
        pattern: str,
        *,
        timeout: Duration | None = None,
        **options: Unpack[PreparedKeywords],
    ) -> bool:
        """Bind a queue to the topics that match a pattern, and return whether that is a change.

        Topics, values and expiring queues are available once the leader knows that every member
        supports them. Until then, calls raise `NotReady` at their timeout. A worker whose bindings
        are rejected logs `bindings_pending`, runs its other tasks and retries.

        Args:
            queue: The queue, which is created if it does not exist.
            pattern: A topic in which `*` matches one word and `#` any number of words.
            options: Defaults for the copies, which the publisher can override. A binding with a
                `name` receives its own copy, in addition to other listeners on the same queue.
        """
        task = make_task(b"", b"", cast(TaskKeywords, options))
        if task.id or task.not_before_at_ms:
            raise InvalidRequest("id and not_before are for the publisher, not a binding")
        binding = Binding(
            queue, pattern, task.priority, task.delay_ms, task.attempts_max, task.options
        )
        return await self.put_binding(binding, timeout=timeout)

    async def put_binding(self, binding: Binding, *, timeout: Duration | None = None) -> bool:
        """Store a `Binding` object as `bind` does, and return whether that is a change."""
        return (await self._call(Bind(*structs.astuple(binding)), Done, timeout)).is_changed

    async def unbind(
        self, queue: str, pattern: str, *, name: str | None = None, timeout: Duration | None = None
    ) -> bool:
        """Remove a binding and return whether it existed. The tasks that it received remain."""
        return (await self._call(Unbind(queue, pattern, name), Done, timeout)).is_changed

    async def bindings(
        self,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> list[Binding]:
        """Return all bindings, ordered by queue."""
        pages = self._pages(BindingsCall(consistency), BindingList, timeout)
        return [binding async for page in pages for binding in page.bindings]
