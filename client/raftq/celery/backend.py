"""Celery's results as values of the cluster; who waits for one is woken when it is written."""

import time
from collections.abc import Iterable, Iterator
from functools import partial
from math import inf
from typing import Any

from celery import exceptions, states
from celery.backends.base import KeyValueStoreBackend
from kombu.exceptions import EncodeError

from raftq.celery.chords import Chord
from raftq.client import PayloadTooLarge, UnavailableError
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.outages import OUTAGE, until_done
from raftq.client.methods.values import FoundValues


class Backend(KeyValueStoreBackend):
    """Implements what Celery documents for its key/value backends."""

    key_t = str
    supports_autoexpire = supports_native_join = True

    def __init__(self, url: str | None = None, **options: Any) -> None:
        super().__init__(url=url, **options)
        self.cluster = ClusterUrl.parse(url or "")
        self.thread_safe = True

    def __reduce__(self, args: Any = (), kwargs: Any = None) -> Any:
        return super().__reduce__(args, {"url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> Any:
        return self.url if include_password else repr(self.cluster)

    def exception_safe_to_retry(self, exc: Exception) -> Any:
        return isinstance(exc, OUTAGE)

    def get(self, key: str) -> Any:
        return self.mget([key])[0]

    def mget(self, keys: Iterable[str]) -> Any:
        names = [self.cluster.name(key) for key in keys]
        return list(map(self.cluster.client.values(names).get, names))

    def set(self, key: str, value: str | bytes, if_absent: bool = False) -> Any:
        stored = value.encode() if isinstance(value, str) else value
        name, ttl = self.cluster.name(key), self.expires or None
        try:
            return self.cluster.client.set_value(name, stored, ttl=ttl, if_absent=if_absent)
        except PayloadTooLarge as error:  # Of this error Celery makes the task's failure.
            raise EncodeError(str(error)) from None

    def delete(self, key: str) -> None:
        self.cluster.client.delete_values(self.cluster.name(key))

    def _store_result(
        self,
        task_id: Any,
        result: Any,
        state: str,
        traceback: Any = None,
        request: Any = None,
        **_: Any,
    ) -> Any:
        # Celery reads first, so as never to replace a success; most results are a task's first.
        meta = self._get_result_meta(result, state, traceback, request) | {"task_id": task_id}
        if until_done(partial(self.set, self.get_key_for_task(task_id), self.encode(meta), True)):
            return result
        return until_done(
            partial(super()._store_result, task_id, result, state, traceback, request)
        )

    def wait_for_pending(
        self, result: Any, callback: Any = None, propagate: bool = True, **options: Any
    ) -> Any:
        self._ensure_not_eager()
        for _, meta in self.get_many([result.id], **options):
            result._maybe_set_cache(meta)
        return result.maybe_throw(propagate=propagate, callback=callback)

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float = 0.5,
        **options: Any,
    ) -> Iterator[tuple[str, Any]]:
        left = {self.cluster.name(self.get_key_for_task(each)): each for each in task_ids}
        ends_at, after = time.monotonic() + (inf if timeout is None else timeout), 0
        turns = options.get("max_iterations") or inf
        while left and (turns := turns - 1) >= 0:
            wait = max(min(ends_at - time.monotonic(), interval or 0.5, 60), 0)
            found = self._written(list(left), after, wait, ends_at)
            after = max(found.index, after)
            if options.get("on_interval"):  # It raises a parent's error, which goes first.
                options["on_interval"]()
            for name, stored in found.items():
                meta: Any = self.decode_result(stored)
                if options.get("on_message"):
                    options["on_message"](meta)
                if meta["status"] in options.get("READY_STATES", states.READY_STATES):
                    yield left.pop(name), meta
            if left and time.monotonic() >= ends_at:
                raise exceptions.TimeoutError("The operation timed out.")

    def _written(self, names: list[str], after: int, wait: float, ends_at: float) -> FoundValues:
        timeout = min(max(ends_at - time.monotonic(), 1), 30)
        try:
            return self.cluster.client.values(names, after=after, wait=wait, timeout=timeout)
        except UnavailableError:  # Who waits for a result waits for the cluster, too.
            return FoundValues()

    def apply_chord(self, header_result_args: Any, body: Any, **_: Any) -> None:
        Chord(self, header_result_args[0]).keep_shape(header_result_args[1])

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        Chord(self, group_id).set_size(chord_size)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        Chord(self, chord_id).add_member()

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if request.group and request.id:
            until_done(partial(Chord(self, request.group).end_member, request, state, result))
