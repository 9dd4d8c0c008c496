"""Celery's result backend, on the cluster's key-value store."""

import logging
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cached_property, partial
from math import inf
from typing import Any, NoReturn

from celery import exceptions, states
from celery.backends.base import KeyValueStoreBackend
from kombu.exceptions import EncodeError
from kombu.utils.encoding import bytes_to_str
from kombu.utils.functional import retry_over_time

from raftq.celery import continuations, sending
from raftq.celery.backend_settings import warn_about_ignored
from raftq.celery.callbacks import PendingCallbacks, by_task_id
from raftq.celery.celery_internals import fulfil, is_callback_of_group, result_meta, warn_if_eager
from raftq.celery.chords import Chord
from raftq.client import PayloadTooLarge, UnavailableError
from raftq.client.arguments.times import seconds
from raftq.client.consuming.cluster_url import ClusterUrl
from raftq.client.consuming.outages import OUTAGE, until_done
from raftq.client.methods.values import FoundValues
from raftq.client.transport.forks import PerProcess
from raftq.client.transport.slow_transfers import allow_slow_transfers
from raftq.protocol import limits
from raftq.protocol.errors import ErrorReason
from raftq.protocol.result_keys import celery_key, pointer_key

_log = logging.getLogger(__name__)


class Backend(KeyValueStoreBackend):
    """The result backend for `result_backend = "raftq://…"`, with native chords and joins.

    A caller that waits for a result is woken as soon as the result is written. Settings that apply
    only to Redis cause one warning each.

    Args:
        url: The cluster URL, as for `Transport`. Defaults to `RAFTQ_ADDRESSES`.
        options: The options of Celery's `KeyValueStoreBackend`, such as `expires`.
    """

    key_t = str
    supports_autoexpire = supports_native_join = True
    supports_result_compression = supports_failure_expires = True
    connection_errors = OUTAGE
    retry_policy: dict[str, Any]

    def __init__(self, url: str | None = None, **options: Any) -> None:
        super().__init__(url=url, **{"expires_type": _seconds, **options})
        self.cluster = ClusterUrl.parse(url or "")
        self.thread_safe = True
        conf = self.app.conf
        warn_about_ignored(conf, options)
        self.failure_expires = self.expires
        if conf.get("result_failure_expires") is not None:
            self.failure_expires = self.prepare_expires(conf["result_failure_expires"], _seconds)
        transport_options = conf.get("result_backend_transport_options") or {}
        self.is_chord_ordered = transport_options.get("result_chord_ordered", True)
        self._has_retry_policy = "retry_policy" in transport_options
        self.retry_policy = {**self.retry_policy, **(transport_options.get("retry_policy") or {})}
        self._callbacks = PerProcess(partial(PendingCallbacks, self))

    @property
    def is_async(self) -> Any:
        """Celery runs the callbacks of a group only if this is true."""
        return True

    @property
    def client(self) -> NoReturn:
        raise AttributeError(
            "the raftq result backend has no Redis client; "
            "use its methods get, mget, set, delete, incr and expire"
        )

    def __reduce__(self, args: Any = (), kwargs: Any = None) -> Any:
        return super().__reduce__(args, {"url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> Any:
        return self.url if include_password else repr(self.cluster)

    def exception_safe_to_retry(self, exc: Exception) -> Any:
        return isinstance(exc, OUTAGE)

    def ensure(self, fun: Callable[..., Any], args: Iterable[Any], **policy: Any) -> Any:
        """Call a function, and retry it during an outage according to the `retry_policy`."""
        policy = {**self.retry_policy, **policy}
        on_error = partial(self.on_connection_error, policy.get("max_retries"))
        return retry_over_time(fun, self.connection_errors, tuple(args), {}, on_error, **policy)

    def on_connection_error(
        self, max_retries: int | None, exc: Exception, intervals: Iterator[float], retries: int
    ) -> float:
        _log.warning(
            "waiting for the raftq cluster (retry %s of %s): %s", retries, max_retries, exc
        )
        return next(intervals)

    def _write(self, call: Callable[[], Any], **policy: Any) -> Any:
        """Retry a write only if there is a policy, so that a producer fails soon by default."""
        return self.ensure(call, (), **policy) if policy or self._has_retry_policy else call()

    def _write_outcome(self, call: Callable[[], Any]) -> Any:
        """Retry a worker's write indefinitely by default, because its work would be lost."""
        if not self._has_retry_policy:
            return until_done(call)
        with allow_slow_transfers():
            return self.ensure(call, ())

    def _name(self, key: str | bytes) -> str:
        return self.cluster.name(bytes_to_str(key))

    def get(self, key: str) -> Any:
        return self.mget([key])[0]

    def mget(self, keys: Iterable[str]) -> Any:
        names = [self._name(key) for key in keys]
        return list(map(self.cluster.client.values(names).get, names))

    def set(
        self,
        key: str,
        value: str | bytes,
        if_absent: bool | float | None = False,
        expires: float | None = None,
        **retry_policy: Any,
    ) -> Any:
        """Store a value for `expires` seconds, which defaults to `result_expires`."""
        if not isinstance(if_absent, bool):  # On Redis, the third argument is `expires`.
            if_absent, expires = False, if_absent
        expires = self.expires if expires is None else self.prepare_expires(expires, _seconds)
        return self._write(partial(self._set, key, value, expires, if_absent), **retry_policy)

    def _set(
        self,
        key: str,
        value: Any,
        expires: float | None,
        if_absent: bool = False,
        *,
        is_result: bool = False,
    ) -> bool:
        stored = str(value).encode() if isinstance(value, str | int | float) else value
        name, ttl = self._name(key), expires or None
        write = self.cluster.client.set_result if is_result else self.cluster.client.set_value
        try:
            return write(name, stored, ttl=ttl, if_absent=if_absent)
        except PayloadTooLarge as error:  # Celery records an EncodeError as the task's failure.
            raise EncodeError(str(error)) from None

    def delete(self, key: str) -> None:
        self.cluster.client.delete_values(self._name(key))

    def incr(self, key: str) -> Any:
        """Increment a counter, and keep it for `result_expires` from now."""
        return self.cluster.client.add_to_value(self._name(key), 1, ttl=self.expires or None)

    def expire(self, key: str, value: Any) -> Any:
        """Expire a key in `value` seconds, and return whether it exists.

        This is atomic only for a counter. Any other value is read and written again.
        """
        stored, ttl = self.get(key), seconds(value)
        if stored is None:
            return False
        is_counter = stored.isdigit() and not stored.startswith(b"0") and len(stored) < 16
        if ttl <= 0:
            self.delete(key)
        elif is_counter:
            self.cluster.client.add_to_value(self._name(key), 0, ttl=ttl)
        else:
            self._set(key, stored, ttl)
        return True

    def _store_result(
        self,
        task_id: Any,
        result: Any,
        state: str,
        traceback: Any = None,
        request: Any = None,
        **_: Any,
    ) -> Any:
        meta = result_meta(self, result, state, traceback, request) | {"task_id": task_id}
        expires = self.failure_expires if state == states.FAILURE else self.expires
        key = self.get_key_for_task(task_id)
        write = partial(self._set, key, self.encode(meta), expires, is_result=True)
        delivery: Any = getattr(request, "delivery_info", None) or {}
        is_first_run = delivery.get("redelivered") is False and state != states.REVOKED

        def has_succeeded() -> bool:
            stored = self.get(key)
            current: Any = self.decode_result(stored) if stored else {}
            return bool(current.get("status") == states.SUCCESS)

        def store() -> None:
            # Celery reads before it writes, so that it never overwrites a success. Most results are
            # the first of their task, so a conditional write saves that read. It does not see a
            # success that has moved to disk, which a redelivery or a late revoke may follow.
            if not is_first_run and has_succeeded():
                return
            self._point_to(self._name(key), str(task_id), expires)
            if not write(if_absent=True) and not has_succeeded():
                write()

        if self.always_retry and self.max_retries < inf:  # Celery counts the retries.
            self._write(store)
        else:
            self._write_outcome(store)
        return result

    @cached_property
    def _broker_prefix(self) -> str | None:
        """The prefix of the queues, or None if they are not in raftq."""
        url = self.app.conf.broker_read_url or ""
        url = url if isinstance(url, str) else ";".join(url)
        return ClusterUrl.parse(url).prefix if url.startswith("raftq") else None

    def _point_to(self, name: str, task_id: str, expires: float | None) -> None:
        """Let an erasure find a result whose key does not follow from the task's record."""
        if self._broker_prefix is not None and name != celery_key(self._broker_prefix, task_id):
            self.cluster.client.set_result(pointer_key(task_id), name.encode(), ttl=expires or None)

    def add_pending_result(self, result: Any, weak: bool | None = None, **_: Any) -> Any:
        if weak is not None:  # `then()` passes it, and `get()` does not.
            self._callbacks.get().add(result, weak=weak, is_for_group=is_callback_of_group())
        return result

    def add_pending_results(self, results: Iterable[Any], weak: bool = False) -> list[Any]:
        return [self.add_pending_result(result, weak) for result in results]

    def remove_pending_result(self, result: Any) -> Any:
        self._callbacks.get().remove(result)
        return result

    def iter_native(self, result: Any, *arguments: Any, **options: Any) -> Any:
        members = by_task_id(result.results or [])
        for task_id, meta in super().iter_native(result, *arguments, **options):
            if isinstance(meta, dict):  # A nested group yields its members instead.
                for member in members[task_id]:
                    self._callbacks.get().complete(member, meta)
            yield task_id, meta

    def wait_for_pending(
        self, result: Any, callback: Any = None, propagate: bool = True, **options: Any
    ) -> Any:
        warn_if_eager(self)
        for _, meta in self.get_many([result.id], **options):
            fulfil(result, meta)
        return result.maybe_throw(propagate=propagate, callback=callback)

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float = 0.5,
        **options: Any,
    ) -> Iterator[tuple[str, Any]]:
        """Yield results as they are written, and meanwhile run the callbacks of other results."""
        left = {self._name(self.get_key_for_task(task_id)): task_id for task_id in task_ids}
        with_callbacks = {
            self._name(self.get_key_for_task(task_id)): results
            for task_id, results in by_task_id(self._callbacks.get().unwatched()).items()
        }
        ends_at, after = time.monotonic() + (inf if timeout is None else timeout), 0
        iterations = options.get("max_iterations") or inf
        ready_states: Any = options.get("READY_STATES", states.READY_STATES)
        wait = None
        while left and iterations >= 1:
            iterations -= 1
            written = self._written(list(left | with_callbacks), after, wait, ends_at)
            after = written.index or after
            if options.get("on_interval"):  # This raises a parent's error, which takes precedence.
                options["on_interval"]()
            finished: list[tuple[str, Any]] = []
            for name, stored in written.items():
                meta: Any = self.decode_result(stored)
                if name in left and options.get("on_message"):
                    options["on_message"](meta)
                if meta["status"] in states.READY_STATES:
                    for result in with_callbacks.pop(name, ()):
                        self._callbacks.get().complete(result, meta)
                if name in left and meta["status"] in ready_states:
                    finished.append((left.pop(name), meta))
            yield from finished
            if left and time.monotonic() >= ends_at:
                raise exceptions.TimeoutError("The operation timed out.")
            wait = max(min(ends_at - time.monotonic(), interval or 0.5, 60), 0)

    def _written(
        self, names: list[str], after: int, wait: float | None, ends_at: float
    ) -> FoundValues:
        """Poll once. The first poll has no `wait`.

        If it reaches no node, a caller without a deadline receives the error, because a wrong
        address would block it forever.
        """
        timeout = min(max(ends_at - time.monotonic(), 1), 30)
        try:
            with allow_slow_transfers(ends_at - time.monotonic()):
                return self.cluster.client.values(
                    names, after=after, wait=wait or 0, timeout=timeout
                )
        except UnavailableError as error:
            may_fail = wait is None and ends_at == inf and not self.always_retry
            if may_fail and error.has_reason(ErrorReason.UNREACHABLE):
                raise
            return FoundValues()  # Keep waiting for the result during an outage.

    def apply_chord(self, header_result_args: Any, body: Any, **_: Any) -> None:
        group_id, members = header_result_args[:2]
        continuations.begin_chord(group_id, body)
        self._write_chord(group_id, partial(Chord(self, group_id).store_shape, members))

    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        self._write_chord(group_id, partial(Chord(self, group_id).set_size, chord_size))

    def _write_chord(self, group_id: str, call: Callable[[], Any]) -> None:
        if continuations.is_continued_chord(group_id):
            sending.until_sent(self.cluster, call)
        else:
            self._write(call)

    def add_to_chord(self, chord_id: str, result: Any) -> None:
        Chord(self, chord_id).add_member()

    def on_chord_part_return(self, request: Any, state: str, result: Any, **_: Any) -> None:
        if request.group and request.id:
            chord = Chord(self, request.group)
            with continuations.ending(request):  # A revoked member has never started.
                self._write_outcome(partial(chord.finish_member, request, state, result))


def _seconds(value: Any) -> float:
    """Convert an expiry setting, which is a string if it comes from the environment.

    An expiry beyond the cluster's limit of ten years becomes 0, which means never.
    """
    with suppress(ValueError):
        value = float(value)
    return 0 if seconds(value) * 1_000 > limits.DELAY_MS_MAX else seconds(value)
