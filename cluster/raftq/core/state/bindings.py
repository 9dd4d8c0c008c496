"""The bindings of queues to topics."""

from collections.abc import Iterator
from itertools import takewhile

from raftq.protocol.topics import Binding


class Bindings:
    """All bindings, indexed by key, by queue, and by the words before their first wildcard."""

    def __init__(self) -> None:
        self.by_key: dict[str, Binding] = {}
        self._by_head: dict[tuple[str, ...], dict[str, Binding]] = {}
        self._by_queue: dict[str, dict[str, Binding]] = {}

    def put(self, binding: Binding) -> None:
        self.by_key[binding.key] = binding
        self._by_head.setdefault(_head(binding), {})[binding.key] = binding
        self._by_queue.setdefault(binding.queue, {})[binding.key] = binding

    def remove(self, binding: Binding) -> None:
        head = _head(binding)
        del self.by_key[binding.key], self._by_head[head][binding.key]
        if not self._by_head[head]:
            del self._by_head[head]
        del self._by_queue[binding.queue][binding.key]
        if not self._by_queue[binding.queue]:
            del self._by_queue[binding.queue]

    def candidates(self, topic: str) -> Iterator[Binding]:
        """Yield the bindings that may match a topic, in an order that differs between replicas."""
        words = tuple(topic.split("."))
        for count in range(len(words) + 1):
            yield from self._by_head.get(words[:count], {}).values()

    def of_queue(self, queue: str) -> list[Binding]:
        """Return the bindings of a queue, in an order that differs between replicas."""
        return list(self._by_queue.get(queue, {}).values())

    def rows(self) -> list[Binding]:
        return [self.by_key[key] for key in sorted(self.by_key)]


def _head(binding: Binding) -> tuple[str, ...]:
    return tuple(takewhile(lambda word: word not in ("*", "#"), binding.pattern.split(".")))
