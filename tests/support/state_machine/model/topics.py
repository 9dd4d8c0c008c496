"""Topics and values. Only the hash that makes a copy's id is taken from the real thing."""

from msgspec import structs
from tests.support.state_machine.model import enqueues

from raftq.protocol import limits
from raftq.protocol.commands import EnqueuePart
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.replies import Done, Rejected
from raftq.protocol.topics import (
    Bind,
    Binding,
    Copy,
    OverridingPublish,
    Publish,
    Published,
    PublishFollowUp,
    Unbind,
    copy_for,
)
from raftq.protocol.values import AddToValue, DeleteValues, SetValue, Sum


def fits(pattern, words):
    if pattern[:1] == ["#"]:
        return any(fits(pattern[1:], words[at:]) for at in range(len(words) + 1))
    if not pattern or not words:
        return pattern == words
    return pattern[0] in ("*", words[0]) and fits(pattern[1:], words[1:])


def bind(world, command):
    key, binding = (
        (command.queue, command.name or "", command.pattern),
        Binding(*structs.astuple(command)),
    )
    if world.bindings.get(key) == binding:
        return Done(False, world.index)
    if len({key, *world.bindings}) > limits.BINDINGS_MAX:
        return Rejected("invalid_request", "")
    world.queue_made(command.queue)
    world.bindings[key] = binding
    world.step()
    return Done(True, world.index)


def unbind(world, command):
    gone = world.bindings.pop((command.queue, command.name or "", command.pattern), None)
    return Done(gone is not None, world.index)


def publish(world, command):
    first = {}
    for (queue, name, pattern), binding in sorted(world.bindings.items()):
        if fits(pattern.split("."), command.topic.split(".")):
            first.setdefault((queue, name), binding)
    parts = [EnqueuePart(each.queue, [_copy(each, command)]) for each in first.values()]
    reply = enqueues.enqueue(world, parts, has_quotas=type(command) is not PublishFollowUp)
    if isinstance(reply, Rejected):
        return reply
    both = zip(reply.tasks, first.values(), strict=True)
    return Published([Copy(*structs.astuple(x), to.queue, to.name) for x, to in both], world.index)


def _specified(value, usual):
    fields = usual.__struct_fields__
    return {
        x: getattr(value, x)
        for x in fields
        if getattr(value, x, getattr(usual, x)) != getattr(usual, x)
    }


def _copy(binding, command):
    task, overrides = command.task, getattr(command, "overrides", ())
    options = _specified(task.options, TaskOptions())
    for key in options.keys() & {"unique_key", "order_key"}:
        options[key] += "@" + "/".join(filter(None, [binding.queue, binding.name]))
    options = _specified(binding.options, TaskOptions()) | options
    if binding.name:
        options["name"] = binding.name
    fields = _specified(binding, NewTask(b"", b"")) | _specified(task, NewTask(b"", b""))
    fields |= {x: getattr(task, x) for x in overrides if hasattr(task, x)}
    options |= {x: getattr(task.options, x) for x in overrides if hasattr(task.options, x)}
    fields["options"] = TaskOptions(**options) if task.options or binding.options else None
    return NewTask(**fields | {"id": copy_for(binding, task).id})


def value_of(world, key):
    value, ends_at_ms, _ = (world.released_values | world.values).get(key, (None, 0, 0))
    return value if ends_at_ms > world.wall_now_ms else None


def _write(world, command, value):
    if len({command.key, *world.values}) > limits.VALUES_KEPT_MAX:
        return Rejected("queue_full", "", limits.RETRY_AFTER_MS)
    world.released_values.pop(command.key, None)
    world.values[command.key] = (value, world.wall_now_ms + (command.ttl_ms or 2**60), world.step())
    return None


def set_value(world, command):
    if command.if_absent and value_of(world, command.key) is not None:
        return Done(False, world.index)
    return _write(world, command, command.value) or Done(True, world.index)


def add_to_value(world, command):
    try:
        before = value_of(world, command.key)
        number = command.amount + (0 if before is None else int(before))
    except ValueError:
        return Rejected("conflict", "")
    if not command.at_least <= number <= command.at_most:
        return Sum(None, world.index)
    return _write(world, command, str(number).encode()) or Sum(number, world.index)


def delete_values(world, command):
    gone = [key for key in command.keys if value_of(world, key) is not None]
    for key in gone:
        world.values.pop(key, None)
        world.released_values.pop(key, None)
    return Done(bool(gone), world.index)


def pass_time(world):
    last_second_ms = world.wall_now_ms // 1_000 * 1_000
    world.values = {key: each for key, each in world.values.items() if each[1] > last_second_ms}


RULES = {
    Bind: bind,
    Unbind: unbind,
    Publish: publish,
    OverridingPublish: publish,
    PublishFollowUp: publish,
    SetValue: set_value,
    AddToValue: add_to_value,
    DeleteValues: delete_values,
}
