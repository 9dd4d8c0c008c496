"""Checks the ledger of a finished run against the promises of docs/guarantees.md.

An attempt whose worker was frozen or cut off may overlap its successor, so the promises about
order and limits are checked on *winning* attempts: those whose result the cluster recorded. They
held a valid lease from their start to their end.
"""

from collections import Counter, defaultdict
from functools import cached_property
from itertools import pairwise

from tests.soak import shop

FINAL_STATES = {"done", "dead", "cancelled", "expired"}
_CLOCK_ERROR_SECONDS = 0.05
PROMISES = {}


def promise(name):
    def register(check):
        PROMISES[name] = check
        return check

    return register


def _by(field, notes):
    grouped = defaultdict(list)
    for each in notes:
        grouped[getattr(each, field)].append(each)
    return grouped


class Run:
    """The notes of a ledger, indexed for the checks."""

    def __init__(self, notes):
        self.notes = notes
        self.events = _by("task", notes["event"])
        self.attempts = _by("task", notes["started"])

    def accepted_with(self, detail):
        return [each for each in self.notes["accepted"] if hasattr(each, detail)]

    @cached_property
    def winners(self):
        """The start and end of the winning attempt of each task whose result was read."""
        tokens = {each.token for each in self.notes["result"]}
        ends = {each.token: each.at for each in self.notes["ended"] if each.token in tokens}
        return {
            each.task: (each.at, ends[each.token])
            for each in self.notes["started"]
            if each.token in ends
        }


def violations(notes):
    """Return (promise, description) of everything that the stories and the checks found."""
    run = Run(notes)
    found = [(each.promise, each.text) for each in notes["violation"]]
    return found + [(name, text) for name, check in PROMISES.items() for text in check(run)]


@promise("no-task-is-lost")
def _every_task_finishes(run):
    for task in {each.task for each in run.notes["accepted"]} | run.events.keys():
        states = [event.state for event in run.events.get(task, [])]
        if not states or states[-1] not in FINAL_STATES:
            yield f"{task} never finished; its states were {states}"


@promise("done-stays-done")
def _nothing_follows_done(run):
    for task, events in run.events.items():
        if "done" in (states := [event.state for event in events])[:-1]:
            yield f"{task} had the states {states}"


@promise("one-result")
def _the_newest_lease_has_the_result(run):
    for task, results in _by("task", run.notes["result"]).items():
        tokens = sorted({each.token for each in results})
        started = sorted(each.token for each in run.attempts.get(task, []))
        if tokens != started[-1:]:
            yield f"{task} had results of the leases {tokens}, and ran under {started}"


@promise("fencing-tokens")
def _a_lease_starts_one_attempt(run):
    for token, count in Counter(each.token for each in run.notes["started"]).items():
        if count > 1:
            yield f"the token {token} started {count} attempts"


@promise("live-worker-keeps-its-lease")
def _the_steady_worker_runs_a_task_once(run):
    for each in run.accepted_with("runs_once"):
        if (count := len(run.attempts.get(each.task, []))) != 1:
            yield f"{each.task} started {count} times"


@promise("cancellation-and-expiry")
def _a_withdrawn_task_never_starts(run):
    for each in run.notes["never_runs"]:
        if each.task in run.attempts:
            yield f"{each.task} started"


@promise("never-early")
def _a_delayed_task_waits(run):
    for each in run.accepted_with("earliest"):
        for attempt in run.attempts.get(each.task, []):
            if attempt.wall < each.earliest - _CLOCK_ERROR_SECONDS:
                yield f"{each.task} started {each.earliest - attempt.wall:.3f} s early"


@promise("order-key")
def _tasks_of_one_key_run_in_turn(run):
    for tasks in _by("order_key", run.accepted_with("order_key")).values():
        for earlier, later in pairwise(each.task for each in tasks):
            yield from _started_before_the_end(run, later, earlier)


@promise("parents-first")
def _a_child_waits_for_its_parents(run):
    for child in run.accepted_with("parents"):
        for parent in child.parents:
            yield from _started_before_the_end(run, child.task, parent)


def _started_before_the_end(run, later, earlier):
    if earlier in run.winners:
        for attempt in run.attempts.get(later, []):
            if attempt.at < run.winners[earlier][1]:
                yield f"{later} started before {earlier} had ended"


def _limited_tasks(run):
    """Yield each set of tasks that shares limits, with those limits."""
    geocodings = (x for x in run.notes["event"] + run.notes["started"] if x.name == "geocode")
    yield {each.task for each in geocodings}, shop.GEOCODE_LIMITS
    for tenant, accepted in _by("tenant", run.accepted_with("tenant")).items():
        limits = shop.THROTTLED_LIMITS if tenant == shop.THROTTLED_TENANT else shop.TENANT_LIMITS
        yield {each.task for each in accepted}, limits


@promise("concurrency-limit")
def _few_limited_tasks_run_at_once(run):
    for tasks, limits in _limited_tasks(run):
        spans = [run.winners[task] for task in tasks if task in run.winners]
        running = 0
        for at, change in sorted([(x, 1) for x, _ in spans] + [(x, -1) for _, x in spans]):
            running += change
            if running > limits.concurrency:
                yield f"{running} tasks ran at {at:.3f}, with {limits}"


@promise("rate-limit")
def _limited_tasks_fit_their_token_buckets(run):
    """This uses the times of the leases, because a slow worker can start several at once."""
    for tasks, limits in _limited_tasks(run):
        events = [event for task in tasks for event in run.events.get(task, [])]
        tokens, previous = limits.burst, 0.0
        for at in sorted(event.wall for event in events if event.state == "leased"):
            tokens = min(limits.burst, tokens + (at - previous) * limits.rate) - 1
            previous = at
            if tokens < -_CLOCK_ERROR_SECONDS * limits.rate:
                yield f"the lease at {at:.3f} exceeded the rate of {limits}"
                tokens = 0


@promise("steps-are-recorded-once")
def _every_replay_sees_the_same_values(run):
    for task, steps in _by("task", run.notes["step"]).items():
        for step, notes in _by("step", steps).items():
            if len(values := {each.value for each in notes}) > 1:
                yield f"the step {step} of {task} returned {sorted(values)}"


@promise("feeds-miss-nothing")
def _a_reader_gets_every_position_once(run):
    """A gap stands for the positions up to its own. Readers must agree on all others."""
    for task, reads in _by("task", run.notes["feed"]).items():
        known = {}
        for read in reads:
            previous = 0
            for item in read.items:
                position, is_gap = item["position"], item["kind"] == "gap"
                if position <= previous or (position > previous + 1 and not is_gap):
                    yield f"in the feed of {task}, {position} followed {previous}"
                if not is_gap and known.setdefault(position, item) != item:
                    yield f"the feed of {task} had both {known[position]} and {item}"
                previous = position
        if len(ends := {read.items[-1]["position"] if read.items else 0 for read in reads}) > 1:
            yield f"the feed of {task} ended at {sorted(ends)}"


@promise("retries-are-marked")
def _markers_leave_the_items_of_one_run(run):
    complete = [x for x in run.notes["feed"] if all(item["kind"] != "gap" for item in x.items)]
    if run.notes["feed"] and not complete:
        yield "every feed had a gap, so none could be checked"
    for read in complete:
        kept = []
        for item in read.items:
            if item["kind"] == "item":
                kept.append(item)
            else:
                step, after = item["step"], item["discard_after"]
                kept = [x for x in kept if x["step"] != step or x["position"] <= after]
        draft = next((item["value"] for item in kept if item["name"] == "draft"), None)
        words = [f"{draft}-{index}" for index in range(shop.ANSWER_WORDS)]
        if (values := [x["value"] for x in kept]) != [read.question, *words, draft, -read.question]:
            yield f"a reader of {read.task} was left with {values}"


@promise("rounds-keep-signals")
def _a_chat_receives_every_message_in_order(run):
    """A producer that repeats a signal after an outage may have delivered it twice."""
    endings = _by("task", run.notes["received"])
    for chat in run.accepted_with("sent"):
        for received in [each.messages for each in endings.get(chat.task, [])] or [[]]:
            is_complete = list(dict.fromkeys(received)) == list(dict.fromkeys(chat.sent))
            if not is_complete or Counter(received) - Counter(chat.sent):
                yield f"{chat.task} was sent {chat.sent}, but received {received}"


@promise("graceful-cancellation")
def _a_task_compensates_before_it_is_cancelled(run):
    released = {each.task for each in run.notes["step"] if each.step == "release"}
    for each in run.accepted_with("compensates"):
        if each.task not in released:
            yield f"{each.task} did not release its stock"


@promise("transactions-commit-once")
def _the_database_has_the_entries_that_tasks_saw(run):
    rows, seen = _by("number", run.notes["entry"]), _by("number", run.notes["transfer"])
    for number in rows.keys() | seen.keys():
        entries = [each.entry for each in rows.get(number, [])]
        outcomes = {each.entry for each in seen.get(number, [])}
        if len(entries) > 1 or outcomes != (set(entries) or {None}):
            yield f"transfer {number} saw {outcomes}, but the database has {entries}"


@promise("one-task-per-tick")
def _no_tick_is_doubled_or_lost(run):
    ticks = _by("due", run.notes["tick"])
    for due, notes in ticks.items():
        if len(tasks := {each.task for each in notes}) > 1:
            yield f"the tick at {due} had the tasks {sorted(tasks)}"
    for earlier, later in pairwise(sorted(ticks)):
        if later - earlier > 1.5 * shop.TICK_SECONDS:
            yield f"there was no tick between {earlier} and {later}"
