"""A fake `raftq.consensus.contract.Replica` with the real state machine.

It commits in the next event-loop iteration, or on request while `is_holding` is set. The commands
of one iteration share an entry, as in the real replica.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from raftq.consensus.contract import CallHandler, ReplicaListener, ReplicaView
from raftq.core.machine import Machine
from raftq.core.state.effects import Applied
from raftq.core.tasks.spill import keep_in_memory
from raftq.protocol.calls import Call
from raftq.protocol.commands import Command
from raftq.protocol.errors import InvalidRequest, LeadershipLost, NoLeader, NotLeader, RaftqError
from raftq.protocol.idempotency import IdempotencyKey, ReleasedKey
from raftq.protocol.replies import Rejected, Reply
from raftq.protocol.versions import ENTRY_VERSION
from raftq.protocol.wire.entries import EntryIdempotencyKey, encode_entry

Forward = Callable[[Call, float], Awaitable[Reply]]
_WALL_AT_MS = 1_700_000_000_000


class FakeReplica:
    """One member of a group whose other members accept everything."""

    def __init__(self, is_leader: bool = True, spill=keep_in_memory) -> None:
        self.metadata: dict[str, dict[str, str]] = {}
        self._machine = Machine(spill=spill)
        self._is_leader = is_leader
        self._leader: str | None = "n1" if is_leader else "n2"
        self._term = 1
        self._index = 0
        self._listener: ReplicaListener | None = None
        self._handler: CallHandler | None = None
        self._waiting: list[tuple[Command, IdempotencyKey | None, asyncio.Future[Reply]]] = []
        self.base_index = 0
        self.wall_ms = _WALL_AT_MS
        self.lag_ms: int | None = None
        self.is_holding = False
        self.barrier_error: RaftqError | None = None
        self.propose_error: RaftqError | None = None
        self.on_forward: Forward = _no_leader
        self.forwarded: list[Call] = []
        self.marks: list[IdempotencyKey | None] = []
        """The idempotency keys of the forwarded calls."""
        self.entries: list[list[Command]] = []
        """The commands of each entry, in order."""
        self.barriers = 0
        self.added: list[tuple[str, str]] = []
        self.removed: list[str] = []
        self.transfers: list[str | None] = []
        self.not_ready_reason: str | None = None

    # ------------------------------------------------------------ contract.Replica

    @property
    def machine(self) -> Machine:
        return self._machine

    @property
    def is_leader(self) -> bool:
        return self._is_leader

    @property
    def applied_index(self) -> int:
        return self._index

    def member_metadata(self) -> dict[str, dict[str, str]]:
        return self.metadata

    def view(self) -> ReplicaView:
        return ReplicaView(
            node="n1",
            leader=self._leader,
            is_leader=self._is_leader,
            has_quorum=True,
            term=self._term,
            commit_index=self._index,
            applied_index=self._index,
            log_entries=self._index,
            reachable={"n1": True, "n2": True, "n3": False},
            not_ready_reason=self.not_ready_reason,
            lag_ms=0 if self._is_leader else self.lag_ms,
        )

    def end_delays(self):
        """This replica delays nothing."""

    def propose(
        self, command: Command, deadline: float, mark: IdempotencyKey | None = None
    ) -> "asyncio.Future[Reply]":
        if self.propose_error is not None:
            raise self.propose_error
        if not self._is_leader:
            raise NotLeader("n1 does not lead")
        loop = asyncio.get_running_loop()
        future: asyncio.Future[Reply] = loop.create_future()
        if not self._waiting and not self.is_holding:
            loop.call_soon(self.commit)
        self._waiting.append((command, mark, future))
        return future

    async def read_barrier(self, deadline: float) -> None:
        self.barriers += 1
        await asyncio.sleep(0)
        if self.barrier_error is not None:
            raise self.barrier_error

    is_between_entries = True

    async def between_entries(self) -> None:
        pass

    def forward(
        self, call: Call, deadline: float, mark: IdempotencyKey | None = None
    ) -> "asyncio.Future[Reply]":
        self.forwarded.append(call)
        self.marks.append(mark)
        return asyncio.ensure_future(self.on_forward(call, deadline))

    async def ask(self, member: str, call: Call, deadline: float) -> Reply:
        raise InvalidRequest(f"{member} does not know this call")

    def attach(self, listener: ReplicaListener, handler: CallHandler) -> None:
        self._listener, self._handler = listener, handler

    async def transfer_leadership(self, deadline: float, to: str | None = None) -> bool:
        self.transfers.append(to)
        self.lead(False)
        return True

    async def add_member(self, node: str, address: str, deadline: float) -> None:
        self.added.append((node, address))

    async def remove_member(self, node: str, deadline: float) -> None:
        self.removed.append(node)

    # ------------------------------------------------------------ for tests

    @property
    def handler(self) -> Forward:
        """Executes the calls that other nodes forward here."""
        handler = self._handler
        assert handler is not None
        return lambda call, deadline: handler(call, deadline, None)

    @property
    def proposed(self) -> int:
        return len(self._waiting)

    @property
    def commands(self) -> list[Command]:
        return [command for entry in self.entries for command in entry]

    def commit(self) -> None:
        """Commit the waiting commands as one entry, and resolve their futures."""
        waiting, self._waiting = self._waiting, []
        live = [each for each in waiting if not each[2].done()]
        marks = [
            EntryIdempotencyKey(place, mark.id, mark.age_ms, mark.is_caller_key)
            for place, (_, mark, _) in enumerate(live)
            if mark is not None
        ]
        released = [place for place, (_, mark, _) in enumerate(live) if type(mark) is ReleasedKey]
        applied = self.apply([command for command, _, _ in live], marks=marks, released=released)
        for (_, _, future), reply in zip(live, applied.replies, strict=True):
            if not future.done():
                answer = self._machine.answer(reply)
                if isinstance(answer, Rejected):
                    future.set_exception(answer.error())
                else:
                    future.set_result(answer)

    def apply(
        self,
        commands: list[Command],
        lease_advance_ms: int = 0,
        marks: Sequence[EntryIdempotencyKey] = (),
        released: Sequence[int] = (),
    ) -> Applied:
        """Apply an entry as if another node had proposed it."""
        self._index += 1
        self.entries.append(commands)
        self.wall_ms += 1
        raw = encode_entry(ENTRY_VERSION, lease_advance_ms, self.wall_ms, commands, marks, released)
        applied = self._machine.apply(raw, self._index)
        assert applied.rejected is None
        if self._listener is not None:
            self._listener.on_applied(applied)
        return applied

    def install(self, *entries: list[Command]) -> None:
        """Skip ahead as a snapshot would, without notifying the listener of the entries."""
        listener, self._listener = self._listener, None
        for commands in entries:
            self.apply(commands)
        self._listener = listener
        self.base_index = self._index

    def lead(self, is_leader: bool) -> None:
        """Gain or lose leadership. Losing it drops the uncommitted commands."""
        self._is_leader = is_leader
        self._leader = "n1" if is_leader else "n2"
        self._term += 1
        waiting, self._waiting = self._waiting, []
        for _, _, future in waiting:
            if not future.done():
                future.set_exception(LeadershipLost("leadership was lost"))
        if self._listener is not None:
            self._listener.on_leader_changed(self.view())


async def _no_leader(_call: Call, _deadline: float) -> Reply:
    raise NoLeader("the cluster has no leader at the moment")
