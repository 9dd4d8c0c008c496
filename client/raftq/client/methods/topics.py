"""Methods for topics: publish once, and each queue that listens gets a task."""

from typing import Unpack, cast

from msgspec import structs

from raftq.client.arguments.task_options import PreparedKeywords, TaskKeywords, make_task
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
)


class TopicMethods(QueryMethods):
    """Publishes, and binds queues to topics."""

    async def publish(
        self,
        topic: str,
        payload: bytes,
        *,
        timeout: Duration | None = None,
        **options: Unpack[TaskKeywords],
    ) -> list[Copy]:
        """Enqueue a task for each listener of a topic, all or none; see `enqueue` for errors.

        Args:
            topic: Words between dots, like `orders.created`.
            payload: What each worker gets.
            timeout: For this call.
            options: Of each copy. With the same `id` again, no listener gets a second one.

        Returns:
            One task for each listener; none if nobody listens.
        """
        call = Publish(topic, make_task(self._ids.new(), payload, options))
        return (await self._call(call, Published, timeout)).tasks

    async def bind(
        self,
        queue: str,
        pattern: str,
        *,
        timeout: Duration | None = None,
        **options: Unpack[PreparedKeywords],
    ) -> bool:
        """Let a queue listen to topics from now on; return whether that is new.

        Args:
            queue: It is created if it is new.
            pattern: A topic in which `*` stands for one word, and `#` for any number.
            timeout: For this call.
            options: Of its copies, unless their publisher says otherwise. With a `name`, it gets a
                copy of its own beside other listeners in the same queue.
        """
        task = make_task(b"", b"", cast(TaskKeywords, options))
        if task.id or task.not_before_at_ms:
            raise InvalidRequest("id and not_before are for the publisher, not a binding")
        binding = Binding(
            queue, pattern, task.priority, task.delay_ms, task.attempts_max, task.options
        )
        return await self.put_binding(binding, timeout=timeout)

    async def put_binding(self, binding: Binding, *, timeout: Duration | None = None) -> bool:
        """Do what `bind` does, with what `bindings` returns."""
        return (await self._call(Bind(*structs.astuple(binding)), Done, timeout)).is_changed

    async def unbind(
        self, queue: str, pattern: str, *, name: str | None = None, timeout: Duration | None = None
    ) -> bool:
        """Remove a binding; return whether there was one. Its tasks stay."""
        return (await self._call(Unbind(queue, pattern, name), Done, timeout)).is_changed

    async def bindings(
        self,
        *,
        consistency: Consistency = Consistency.LINEARIZABLE,
        timeout: Duration | None = None,
    ) -> list[Binding]:
        """Return all bindings, by their queues."""
        pages = self._pages(lambda after: BindingsCall(consistency, after), BindingList, timeout)
        return [each async for page in pages for each in page.bindings]
