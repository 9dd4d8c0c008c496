"""Chords: each member stores its outcome, and the member that finds all of them calls the body.

Outcomes are deduplicated by task id and position, so a member that runs twice does no harm.
"""

import logging
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, NamedTuple

from celery import signature, states
from celery.exceptions import ChordError, Reject
from celery.result import GroupResult, allow_join_result, result_from_tuple
from kombu.exceptions import OperationalError

from raftq.client import Client, RaftqError
from raftq.client.consuming.outages import until_done
from raftq.protocol import limits

_log = logging.getLogger(__name__)
_KEPT_SECONDS_MIN = 7 * 86_400
"""A chord deletes its keys when it finishes, so their TTL can be much longer than a result's."""
_CALLER_KEPT_SECONDS = 3_600


class _MemberOutcome(NamedTuple):
    task_id: str
    position: int | None
    state: str
    result: Any


class Chord:
    """The state of one chord in the key-value store."""

    def __init__(self, backend: Any, group_id: str) -> None:
        self._backend = backend
        self._id = group_id
        self._client: Client = backend.cluster.client
        expires = getattr(backend, "chord_expires", backend.expires)  # It is new in Celery 5.7.
        is_limited = expires and expires * 1_000 <= limits.DELAY_MS_MAX
        self._ttl = max(expires, _KEPT_SECONDS_MIN) if is_limited else None

    def _key(self, part: object) -> str:
        return f"{self._backend.cluster.name(self._backend.get_key_for_chord(self._id))}.{part}"

    def _set(self, part: object, value: object, if_absent: bool = False) -> bool:
        ttl = _CALLER_KEPT_SECONDS if part == "caller" else self._ttl  # It outlives the chord.
        stored = self._encode(value)
        return self._client.set_value(self._key(part), stored, ttl=ttl, if_absent=if_absent)

    def _encode(self, value: object) -> bytes:
        stored: str | bytes = self._backend.encode(value)
        return stored.encode() if isinstance(stored, str) else stored

    def _get(self, *parts: object) -> list[Any]:
        found = self._client.values([self._key(part) for part in parts])
        return [self._backend.decode(stored) for stored in found.values()]

    def store_shape(self, members: Any) -> None:
        """Store how the results are nested. A generator is skipped, because this would consume
        it."""
        if type(members) in (list, tuple) and any(isinstance(x, GroupResult) for x in members):
            self._set("shape", self._backend.app.GroupResult(self._id, members).as_tuple())

    def set_size(self, size: int) -> None:
        """Store the number of members. This happens before the last member is sent."""
        self._client.delete_values(self._key("caller"))
        self._client.set_value(self._key("size"), b"%d" % size, ttl=self._ttl)

    def add_member(self) -> None:
        self._client.add_to_value(self._key("added"), 1, ttl=self._ttl)

    def finish_member(self, request: Any, state: str, result: Any) -> None:
        """Record the outcome of a member, and call the body if it is the last."""
        number = self._client.add_to_value(self._key("ended"), 1, ttl=self._ttl)
        stored = self._backend.encode_result(result, state)
        self._set(number, [request.id, request.group_index, state, stored])
        keys = [self._key(part) for part in ("size", "added", "ended")]
        counts = self._client.values(keys)
        size, added, ended = (int(counts.get(key, 0)) for key in keys)
        if not size or ended < size + added:
            return
        outcomes = map(_MemberOutcome._make, self._get(*range(1, ended + 1)))
        members = {(outcome.task_id, outcome.position): outcome for outcome in outcomes}
        if len(members) < size + added:
            return
        # If the member that calls the body crashes, its next attempt calls the body again.
        is_id_shared = sum(task_id == request.id for task_id, _ in members) > 1
        caller = f"{request.id}:{request.group_index}" if is_id_shared else request.id
        if self._set("caller", caller, if_absent=True) or self._get("caller") == [caller]:
            if self._client.values(self._key("size")):  # Otherwise the chord has finished.
                self._call_body(request, list(members.values()))
            self._archive_caller(caller)
            keys += map(self._key, ["shape", *range(1, ended + 1)])
            until_done(partial(self._client.delete_values, keys))

    def _archive_caller(self, caller: str) -> None:
        """Let the claim move to the history, or an hour of chords could fill a node's memory."""
        key, stored = self._key("caller"), self._encode(caller)
        with suppress(RaftqError):  # The claim then stays in memory until it expires.
            self._client.set_result(key, stored, ttl=_CALLER_KEPT_SECONDS)

    def _call_body(self, request: Any, members: list[_MemberOutcome]) -> None:
        body: Any = signature(request.chord, app=self._backend.app)
        shapes = self._get("shape")
        try:
            body.delay(self._nested(shapes[0]) if shapes else self._flat(members))
        except Reject:
            raise  # The worker is shutting down, and the member's next attempt calls the body.
        except Exception as error:
            if isinstance(error, OperationalError) and isinstance(error.__cause__, RaftqError):
                raise error.__cause__ from None  # The body was not sent, so the backend retries.
            if shapes:
                self._get("shape")  # If an outage made the join fail, this raises for a retry.
            _log.exception("Chord %r raised: %r", self._id, error)
            if not isinstance(error, ChordError):
                error = ChordError(f"Join error: {error!r}")
            self._backend.chord_error_from_stack(body, error)

    def _nested(self, shape: Any) -> Any:
        app = self._backend.app
        with allow_join_result():
            return result_from_tuple(shape, app).get(timeout=app.conf.result_chord_join_timeout)

    def _flat(self, members: list[_MemberOutcome]) -> list[Any]:
        if self._backend.is_chord_ordered:
            members.sort(key=lambda member: inf if member.position is None else member.position)
        for task_id, _, state, result in members:
            if state in states.PROPAGATE_STATES:
                error = self._backend.exception_to_python(result)
                raise ChordError(f"Dependency {task_id} raised {error!r}") from error
        return [member.result for member in members]
