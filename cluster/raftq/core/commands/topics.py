"""Commands for topics. A publish enqueues on the queues that are bound when it is applied."""

from google_crc32c import value as crc32c
from msgspec import structs

from raftq.core.commands.enqueue import enqueue_parts
from raftq.core.state.table import Table
from raftq.protocol import limits
from raftq.protocol.commands import EnqueuePart
from raftq.protocol.errors import InvalidRequest, PayloadTooLarge
from raftq.protocol.options import TaskOptions
from raftq.protocol.replies import Done, Rejected
from raftq.protocol.topics import (
    Bind,
    Binding,
    Copy,
    Publish,
    Published,
    PublishFollowUp,
    Unbind,
    copy_for,
    matches,
    overrides_of,
)
from raftq.protocol.versions import Since
from raftq.protocol.wire import codec


def bind(table: Table, command: Bind) -> Done | Rejected:
    binding = Binding(*structs.astuple(command))
    old = table.bindings.by_key.get(binding.key)
    if old == binding:
        return Done(False, table.index)
    if old is None and len(table.bindings.by_key) >= limits.BINDINGS_MAX:
        text = f"there are {limits.BINDINGS_MAX} bindings already"
        if table.entry_version >= Since.LIMIT_ADVICE:  # Replies to older entries must not change.
            text += ", which is the limit: remove unused ones with `raftq topic unbind`"
        return Rejected(InvalidRequest.code, text)
    if binding.queue not in table.queues and len(table.queues) >= limits.QUEUES_MAX:
        return Rejected(InvalidRequest.code, table.queue_limit_error())
    table.queue_of(binding.queue)
    table.bindings.put(binding)
    table.mix(crc32c(codec.encode(binding)))
    return Done(True, table.index)


def unbind(table: Table, command: Unbind) -> Done:
    binding = Binding(command.queue, command.pattern, options=TaskOptions(name=command.name))
    if binding.key not in table.bindings.by_key:
        return Done(False, table.index)
    table.bindings.remove(binding)
    table.mix_string(binding.key)
    return Done(True, table.index)


def publish(table: Table, command: Publish) -> Published | Rejected:
    """Enqueue a copy of the task for every listener, or reject the whole request."""
    bindings = listeners(table, command.topic)
    if len(bindings) * len(command.task.payload) > limits.PUBLISHED_BYTES_MAX:
        text = f"the payload is too large for {len(bindings)} listeners; publish a reference to it"
        return Rejected(PayloadTooLarge.code, text)
    options = command.task.options
    if options and len(bindings) * len(options.depends_on) > limits.PARENTS_PER_CALL_MAX:
        return Rejected(InvalidRequest.code, f"too many parents for {len(bindings)} listeners")
    parts: list[EnqueuePart] = []
    for binding in bindings:
        parts.append(
            EnqueuePart(binding.queue, [copy_for(binding, command.task, overrides_of(command))])
        )
        table.work += 10
        table.may_pause()
    reply = enqueue_parts(table, parts, passes_quotas=isinstance(command, PublishFollowUp))
    if isinstance(reply, Rejected):
        return reply
    copies = [
        Copy(task.id, task.state, task.created, binding.queue, binding.name)
        for binding, task in zip(bindings, reply.tasks, strict=True)
    ]
    return Published(copies, table.index)


def listeners(table: Table, topic: str) -> list[Binding]:
    """Return the first matching binding of each listener, in the order of their keys."""
    matching: dict[str, Binding] = {}
    for binding in table.bindings.candidates(topic):
        if matches(binding.pattern, topic):
            matching[binding.key] = binding
        table.work += 3 + (len(topic) + len(binding.pattern)) // 10
        table.may_pause()
    first: dict[str, Binding] = {}
    for key in sorted(matching):
        first.setdefault(matching[key].listener, matching[key])
    return list(first.values())
