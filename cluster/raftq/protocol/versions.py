"""The versions of all protocols and stored formats."""

from collections.abc import Mapping
from typing import Final

NATIVE_PROTOCOL_VERSION: Final = 1
"""A client sends this in its hello. A node rejects an unknown one with `unsupported_version`."""

PEER_PROTOCOL_VERSION: Final = 1
"""A peer sends this in its hello. Nodes with different versions do not connect."""

ENTRY_VERSION: Final = 12
"""The newest log entry version. A node stops instead of applying an unknown one. During an upgrade,
old and new nodes apply the same entries and must reach the same state, so the effect of an entry of
an existing version must never change."""
ENTRY_VERSIONS_READABLE: Final = (2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12)

DATA_FORMAT_VERSION: Final = 1
"""It is written when a data directory is created, and checked before anything else is read."""

SNAPSHOT_FORMAT_VERSION: Final = 13
SNAPSHOT_FORMATS_READABLE: Final = (3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13)

BACKUP_FORMAT_VERSION: Final = 13
"""A backup holds the same state as a snapshot of the same version, and may be read years later."""
BACKUP_FORMATS_READABLE: Final = (3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13)

STATE_FORMATS: Final[Mapping[int, int]] = dict(
    zip(ENTRY_VERSIONS_READABLE, SNAPSHOT_FORMATS_READABLE, strict=True)
)
"""The snapshot and backup format for each highest applied entry version. A node that knows no newer
entries must be able to read that format."""


class Since:
    """The first entry version of each feature. Every check of an entry version names one of these.

    A feature that users notice has a docstring, which states what happens until all nodes have it.
    `make reference` builds the table in docs/operating/upgrading.md from these. The members are
    plain integers, because hot paths read them.
    """

    TASK_NAMES: Final = 4
    """The call raises `Conflict`."""
    QUEUE_DELETION: Final = 4
    """The call raises `Conflict`."""
    TOPICS: Final = 5
    """The client retries until its timeout."""
    KEY_VALUE_STORE: Final = 5
    """The client retries until its timeout."""
    EXPIRING_QUEUES: Final = 5
    """The client retries until its timeout."""
    DEBOUNCING: Final = 6
    """The call raises `Conflict`."""
    SIGNALS: Final = 6
    """The call raises `Conflict`."""
    GROUPS: Final = 6
    """The call raises `Conflict`."""
    RETRY_OF_ONE_TASK: Final = 6
    """The call raises `Conflict`."""
    ERASURE: Final = 6
    """The call raises `Conflict`."""
    HISTORY_RETENTION: Final = 6
    """The call raises `Conflict`."""
    TIME_RESET: Final = 6
    """The call raises `Conflict`."""
    DURABLE_STEPS: Final = 6
    """The task waits before its first step. Under a new leader it waits after that step and keeps
    its slot, so its time limit applies."""
    ATTEMPT_LOGS: Final = 6
    """Workers drop the lines."""
    DEBOUNCE_ORDER: Final = 7
    """A debounced call joins the back of its queue, and the retry of a dead call can run after a
    newer call."""
    READY_TIMES: Final = 7
    """A batch's `wait` counts from an item's start time."""
    STEP_FAILURES: Final = 8
    """Failures and the order of steps are not recorded. A task that uses `@app.durable`,
    `run.first` or a step's `max_attempts` waits."""
    RETRIED_PARENTS: Final = 8
    """Tasks with `on_parent_failure="run"` do not wait again. New workers requeue a failure
    callback every two seconds while its workflow runs, and it keeps its order key meanwhile."""
    EVICTED_PARENTS: Final = 9
    """An enqueue whose parent has left memory raises `Conflict`, and a task with such a follow-up
    waits. An old leader does not find the parent. A join does not keep its result for replays."""
    FEEDS: Final = 10
    """The task waits."""
    ROUNDS: Final = 10
    """The task waits."""
    GRACEFUL_CANCELLATION: Final = 10
    """The call raises `Conflict`."""
    SIGNAL_WITH_START: Final = 10
    """The call raises `Conflict`."""
    BULK_FILTERS: Final = 10
    """A bulk action with one of the newer filters raises `Conflict`."""
    STEP_DURATIONS: Final = 10
    """Timelines show steps without a duration."""
    SIGNAL_KEYS: Final = 11
    """An explicit idempotency key raises `Conflict`. A step that runs again repeats its signals."""
    CONCURRENT_WAITS: Final = 11
    """A task may suspend at one wait at a time, and keeps that wait until it ends."""
    SECRETS_MARKED_BY_WORKERS: Final = 12
    """The task runs, and only the arguments that its producer marked are masked in the history."""
    FOLLOW_UPS_OF_BRIDGES: Final = 12
    """The retries, chain links and callbacks of Celery and Dramatiq count as new tasks. At a quota,
    Celery's are rejected, and Dramatiq's attempt fails."""
    UNCONFIRMED_KEYS: Final = 12
    """A two-phase task that is never confirmed can displace another call with its unique key."""
    EXPLICIT_DEFAULTS: Final = 12
    """A publisher's option that equals its default, such as `delay=0`, overrides no binding."""
    TENANT_LIMITS: Final = 12
    """Limits for each fair key and by task name do not apply, and fair keys do not take turns
    behind a limit. Setting an override raises `Conflict`."""
    FOLLOW_UPS_BEFORE_SETTINGS: Final = 12
    """An extra group rejects a follow-up or a child on a spread queue that it does not have yet."""

    # The manual omits the following rules and formats. `storage/DESIGN.md` has their details.
    IDEMPOTENCY: Final = 3  # Responses are stored for retries.
    TOMBSTONES: Final = 3
    DIRECTORY_IDS: Final = 3  # Member lists name the data directory of each member.
    PROBLEM_REPORTS: Final = 3
    QUEUE_EVICTION: Final = 5  # Deleted queues leave memory.
    QUEUE_INDEX: Final = 6  # Bulk actions and the eviction of queues do not scan all tasks.
    UNNUMBERED_NAMES: Final = 6  # A task keeps its name even if no number is free for it.
    RESERVED_QUEUES: Final = 6  # Follow-ups may exceed the limit of queues.
    LIMIT_ADVICE: Final = 6  # The errors about limits specify what to do.
    USED_KEYS: Final = 6  # A caller's idempotency key outlasts its stored response.
    RESUMABLE_WORKFLOWS: Final = 6
    WORKER_LEASES: Final = 6
    RESULT_VALUES: Final = 6  # The command `SetResult`.
    CLOCK_STEPS: Final = 6
    DIVERGENCE_REPORTS: Final = 6
    CHUNK_COUNT: Final = 7  # A snapshot states the number of its chunks.
    ARRIVAL_ORDER: Final = 8  # Signals and the outcomes of children record when they arrived.
    DEADLOCK_CHECKS: Final = 8
    RESUMING_LEASES: Final = 8  # The lease after a wait spends no rate token.
    RETRIED_CHILDREN: Final = 8  # A task that watches a failed child is notified of its retry.
    UNREAD_SIGNALS_IN_ACKS: Final = 8
    PINNED_OFFLOADED_RESULTS: Final = 10
    EXACT_SNAPSHOTS: Final = 11  # No rule depends on state that a snapshot omits.
    MEMORY_COMMANDS: Final = 11  # The commands `ChosenLease` and `EvictOutcomes`.
    BACKGROUND_ACKS: Final = 11
    RELEASE_SIGNAL: Final = 11
    RECORDED_OUTCOMES: Final = 12  # The command `EvictRecorded`.
    EARLY_RESULT_RELEASE: Final = 12  # Conditional writes see the results that left early.
    SPILLING: Final = 12  # A leader that spills accepts more than an older follower could hold.
    FREED_SLOTS: Final = 12  # The command `FreeSlots`.
    REPAIR_SIGNAL: Final = 12
    FAIR_ROUNDS: Final = 12  # A stream of new fair keys cannot extend a round of turns.
    UNIQUE_TICKS: Final = 12  # A late tick does not hold its unique key into a later period.
    CRASHES_AT_FRONT: Final = 12  # A crash with a delay of 0 is retried like an expired lease.
