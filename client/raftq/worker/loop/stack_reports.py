"""Reports the stacks of long attempts to the leader. A quick attempt is never sampled."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from time import monotonic
from typing import NamedTuple, TypeAlias

from raftq.app.codecs.pipeline import Codecs
from raftq.app.codecs.texts import encode_error
from raftq.app.execution.stacks import STRAND_SEPARATOR, StackSample
from raftq.client.async_client import AsyncClient
from raftq.presentation.tracebacks import fold_to_fit
from raftq.protocol import stacks
from raftq.protocol.errors import RaftqError
from raftq.protocol.placement import token_group
from raftq.protocol.replies import Done
from raftq.protocol.stacks import ReportStacks, SampledAttempt, SharedStack
from raftq.worker.loop.slots import AttemptLease
from raftq.worker.loop.worker import Worker

_log = logging.getLogger(__name__)
Sampler: TypeAlias = Callable[[Collection[int]], Awaitable[dict[int, StackSample]]]
"""Returns the samples of an executor's attempts, by fencing token."""
_ByStack: TypeAlias = dict[tuple[str, str], list[SampledAttempt]]


class _Position(NamedTuple):
    key: object
    since: float
    is_logged: bool = False


class StackReports:
    def __init__(
        self, client: AsyncClient, worker: Worker, codecs: Codecs, samplers: Sequence[Sampler]
    ) -> None:
        self._client = client
        self._worker = worker
        self._codecs = codecs
        self._samplers = samplers
        self._interval_seconds = stacks.SAMPLE_MS / 1_000
        self._positions: dict[int, _Position] = {}

    async def run(self) -> None:
        """Report until cancelled."""
        while True:
            await asyncio.sleep(self._interval_seconds)
            try:
                by_group = await self._sample()
                await asyncio.gather(*[self._send(*report) for report in by_group.items()])
            except Exception:  # For example, no thread can be started. The tasks must continue.
                _log.exception("stacks_not_sampled")

    async def _sample(self) -> dict[int, _ByStack]:
        """Return the long attempts by Raft group, and then by the stack that they share."""
        oldest = self._worker._running_for(self._interval_seconds)[: stacks.ATTEMPTS_MAX]
        tokens = {held.token for held in oldest}
        self._positions = {token: at for token, at in self._positions.items() if token in tokens}
        if not tokens:
            return {}
        samples: dict[int, StackSample] = {}
        for sampler in self._samplers:
            samples |= await sampler(tokens)
        by_group: dict[int, _ByStack] = {}
        for held in oldest:
            if sample := samples.get(held.token):
                group = by_group.setdefault(token_group(held.token), {})
                group.setdefault((sample.place, sample.text), []).append(self._track(held, sample))
        return by_group

    def _track(self, held: AttemptLease, sample: StackSample) -> SampledAttempt:
        """Report how long an attempt has made no progress, and log once if it hangs."""
        feed, now = held.run._feed, monotonic()
        # An attempt that reports progress or emits items is moving, even at the same place.
        progress_key = sample.position, held.progress_reports, feed and feed.confirmed_offset
        position = self._positions.get(held.token)
        if position is None or position.key != progress_key:
            position = _Position(progress_key, now)
        unchanged_ms = round((now - position.since) * 1_000)
        attempt = SampledAttempt(
            held.token, held.run.queue, sample.steps, unchanged_ms, sample.has_time_limit
        )
        if attempt.is_hanging and not position.is_logged:
            details = {"place": sample.place, "exception": sample.text}
            _log.warning("run_hanging", extra=held.run._log_fields | details)
        self._positions[held.token] = position._replace(is_logged=attempt.is_hanging)
        return attempt

    async def _send(self, group: int, by_stack: _ByStack) -> None:
        """Report a group's stacks. An encrypted one omits its place, which would be readable."""
        shared: list[SharedStack] = []
        for (place, text), attempts in list(by_stack.items())[: stacks.STACKS_MAX]:
            plain = _shortened(text, stacks.TEXT_CHARACTERS_MAX * 2 // 3)  # Encryption expands it.
            sent = encode_error(self._codecs, plain, stacks.TEXT_CHARACTERS_MAX)
            readable_place = place[-stacks.LABEL_CHARACTERS_MAX :] if sent == plain else ""
            shared.append(SharedStack(readable_place, sent, attempts))
        call = ReportStacks(self._worker.name, shared)
        try:
            await self._client.group(group)._call(call, Done, self._interval_seconds)
        except RaftqError as error:  # Older nodes do not know it, and leases report any outage.
            _log.debug("stacks_not_reported", extra={"error": str(error)})


def _shortened(text: str, characters_max: int) -> str:
    """Fit a stack into a limit. The innermost frames of the first strand are dropped last."""
    text = fold_to_fit(text, characters_max)
    while len(text) > characters_max and STRAND_SEPARATOR in text:
        text = text.rpartition(STRAND_SEPARATOR)[0]
    if len(text) <= characters_max:
        return text
    return "  …\n  File " + text[-characters_max:].partition("  File ")[2]
