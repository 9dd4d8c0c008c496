"""All bindings, found by the words with which their patterns begin."""

from collections.abc import Iterator
from itertools import takewhile

from raftq.protocol.topics import Binding


class Bindings:
    """Who listens to which topics."""

    def __init__(self) -> None:
        self.by_key: dict[str, Binding] = {}
        self._by_head: dict[tuple[str, ...], dict[str, Binding]] = {}

    def put(self, binding: Binding) -> None:
        """Add or replace a binding."""
        self.by_key[binding.key] = binding
        self._by_head.setdefault(_head(binding), {})[binding.key] = binding

    def remove(self, binding: Binding) -> None:
        """Remove a binding that is here."""
        head = _head(binding)
        del self.by_key[binding.key], self._by_head[head][binding.key]
        if not self._by_head[head]:
            del self._by_head[head]

    def candidates(self, topic: str) -> Iterator[Binding]:
        """Yield those that may match a topic, in an order that differs between replicas."""
        words = tuple(topic.split("."))
        for count in range(len(words) + 1):
            yield from self._by_head.get(words[:count], {}).values()

    def of_queue(self, queue: str) -> list[Binding]:
        """Return those of a queue, in an order that differs between replicas."""
        return [each for each in self.by_key.values() if each.queue == queue]

    def rows(self) -> list[Binding]:
        """Return all, in the order of their keys."""
        return [self.by_key[key] for key in sorted(self.by_key)]


def _head(binding: Binding) -> tuple[str, ...]:
    return tuple(takewhile(lambda word: word not in ("*", "#"), binding.pattern.split(".")))
