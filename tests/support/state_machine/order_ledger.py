"""Checks each start of a task against what the manual promises about limits and order.

The ledger sees only what a user sees: which tasks were enqueued, started and finished, and when. It
knows nothing of lines, lanes or delegates, so it does not share their faults as a model can.
"""

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from fractions import Fraction

from tests.support.state_machine.model.buckets import SlowBucket

from raftq.protocol.options import KeyLimit

LEAD_ROUNDS_MAX = 3
"""How far a tenant may get ahead of one that could run. In a round, each starts its weight."""
WAIT_ROUNDS_MAX = 4
"""How many rounds of all tenants may pass a tenant's oldest task while it could run."""


class BrokenPromise(AssertionError):
    def __init__(self, promise, details):
        super().__init__(f"{promise}: {details}")
        self.promise = promise


@dataclass(eq=False)
class Call:
    number: int
    name: str
    tenant: str | None
    priority: int
    order_key: str | None
    ready_at_ms: int = 0
    ready_number: int = 0
    """Counts the calls in the order in which they became ready. It is 0 until then."""
    passed: int = 0
    """How many calls of its priority started while it was its tenant's next one."""

    def is_before(self, other):
        """Return whether it was enqueued earlier than another call, and was also ready earlier."""
        return self.number < other.number and self.ready_number < other.ready_number


@dataclass
class Allowance:
    """A limit on the calls that `applies` selects."""

    limit: KeyLimit
    applies: Callable[[Call], bool]
    is_for_one_tenant: bool
    running: int = 0
    starts: SlowBucket = field(default_factory=SlowBucket)

    def admits(self, now_ms):
        return self.running != self.limit.concurrency and self.starts.whole(now_ms) != 0


class Ledger:
    def __init__(self, now_ms, ageing_ms, weights):
        """`weights` has every tenant."""
        self.now_ms = now_ms
        self.waiting = []
        self.started = []
        self.is_reserved = False
        """Whether the queue shows a reservation, for which any other call may have to wait."""
        self.passes_turns = False
        """Whether an overtaken call can get the turn of an older one of its priority."""
        self._ageing_ms = ageing_ms
        self._weights = weights
        self._allowances = []
        self._order_keys = defaultdict(list)
        self._leads = Counter()
        self._names = set()
        self._ready_count = 0

    def add_limit(self, limit, applies, *, is_for_one_tenant=False):
        self._allowances.append(allowance := Allowance(limit, applies, is_for_one_tenant))
        allowance.starts.set_rate(limit.rate, self.now_ms)

    def enqueue(self, call):
        self.waiting.append(call)
        self._names.add(call.name)
        line = self._order_keys[call.order_key] if call.order_key else []
        line.append(call)
        if len(line) == 1:
            self._make_ready(call)

    def _make_ready(self, call):
        self._ready_count += 1
        call.ready_at_ms, call.ready_number = self.now_ms, self._ready_count

    def finish(self, call):
        for allowance in self._allowances:
            allowance.running -= allowance.applies(call)
        if call.order_key:
            line = self._order_keys[call.order_key]
            line.remove(call)
            if line:
                self._make_ready(line[0])

    def admissible(self, at_ms):
        """Return the calls that could start, oldest first."""
        full = [each for each in self._allowances if not each.admits(at_ms)]
        return [x for x in self.waiting if x.ready_number and not any(y.applies(x) for y in full)]

    def start(self, call):
        if not call.ready_number:
            raise BrokenPromise("order key", f"{call} started before its predecessor finished")
        admissible = self.admissible(self.now_ms)
        if call not in admissible:
            raise BrokenPromise("limit", f"{call} exceeds a limit")
        peers = [each for each in admissible if each.priority == call.priority]
        if not self.is_reserved:
            self._check_priority(call, admissible)
        self._check_fifo(call, peers)
        if len(self._names) == 1:  # Otherwise a tenant can have turns under several limits.
            self._check_shares(call, {each.tenant for each in peers})
        self._check_waits(peers)
        self.waiting.remove(call)
        self.started.append(call)
        for allowance in self._allowances:
            if allowance.applies(call):
                allowance.running += 1
                allowance.starts.take(1, self.now_ms)
        own_limits = [x for x in self._allowances if x.is_for_one_tenant and x.applies(call)]
        has_more = any(each.tenant == call.tenant for each in peers if each is not call)
        if not (has_more and all(each.admits(self.now_ms) for each in own_limits)):
            for other in self._weights:  # It has got all that it could use.
                self._leads[call.priority, other, call.tenant] = 0

    def check_idle(self, until_ms):
        """Check that no call could start by the time until which a free worker gets none."""
        if not self.is_reserved and (admissible := self.admissible(max(until_ms, self.now_ms))):
            raise BrokenPromise("no idling", f"{admissible[0]} could start by {until_ms}")

    def _rank(self, call):
        ageing_ms = self._ageing_ms
        return call.ready_at_ms + call.priority * ageing_ms if ageing_ms else call.priority

    def _check_priority(self, call, admissible):
        """A call must not rank after all calls that could be at the front of another priority.

        With one tenant that is the oldest. With several, a call of any age can have the turn.
        """
        peers = [x for x in admissible if x.priority == call.priority and self.passes_turns]
        rank = min(map(self._rank, [call, *peers]))
        for priority in {each.priority for each in admissible} - {call.priority}:
            rivals = [x for x in self.waiting if x.ready_number and x.priority == priority]
            later = [each for each in rivals if self._rank(each) >= rank]
            has_one_tenant = len(self._weights) == len(self._names) == 1
            if all(has_one_tenant and self._predecessors(each, rivals) for each in later):
                promise = "priority" if priority < call.priority else "ageing"
                raise BrokenPromise(promise, f"{call} started before {rivals[0]}")

    def _predecessors(self, call, peers):
        own = [x for x in peers if (x.tenant, x.name) == (call.tenant, call.name)]
        return [each for each in own if each.is_before(call)]

    def _check_fifo(self, call, peers):
        if earlier := self._predecessors(call, peers):
            raise BrokenPromise("FIFO", f"{call} started before {earlier[0]}")

    def _check_shares(self, call, competing):
        rounds = Fraction(1, self._weights[call.tenant])
        for other in self._weights.keys() - {call.tenant}:
            ahead, behind = (call.priority, call.tenant, other), (call.priority, other, call.tenant)
            self._leads[behind] = max(0, self._leads[behind] - rounds)
            self._leads[ahead] = self._leads[ahead] + rounds if other in competing else 0
            if self._leads[ahead] > LEAD_ROUNDS_MAX:
                raise BrokenPromise("shares", f"{call.tenant} is too far ahead of {other}")

    def _check_waits(self, peers):
        for tenant in {each.tenant for each in peers}:
            call, *others = [each for each in peers if each.tenant == tenant]
            if not all(map(call.is_before, others)):
                continue
            call.passed += 1
            if call.passed > WAIT_ROUNDS_MAX * len(self._names) * sum(self._weights.values()):
                raise BrokenPromise("no starvation", f"{call} is passed too often")
