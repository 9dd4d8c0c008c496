"""Every fixed limit of raftq. A number that limits something is either here or a setting.

The docstrings of the limits that users can meet are published in docs/reference/limits.md.
`LIMIT_GROUPS` in tests/generators/reference.py groups them.
"""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB
SECOND_MS: Final = 1_000
MINUTE_MS: Final = 60 * SECOND_MS
HOUR_MS: Final = 60 * MINUTE_MS
DAY_MS: Final = 24 * HOUR_MS

# Limits on requests.
REQUEST_BYTES_MAX: Final = 16 * MIB
"""The size of one HTTP body or one native request."""
REPLY_BYTES_MAX: Final = 32 * MIB
"""One native frame from a node. It must fit the largest lease reply."""
ROWS_PER_REPLY_MAX: Final = 10_000
"""Queues, limits or schedules in one page of a reply. Older clients accept no more."""
PAYLOAD_BYTES_MAX: Final = 15 * MIB
"""The payload of one task, which holds its serialized arguments."""
RESULT_BYTES_MAX: Final = 1 * MIB
"""The result of one task."""
ERROR_TEXT_CHARACTERS_MAX: Final = 4_000
"""The error message of one attempt."""
NAME_CHARACTERS_MAX: Final = 128
"""The name of a queue, task, schedule or worker."""
TASKS_PER_ENQUEUE_MAX: Final = 10_000
"""Tasks that one request enqueues on one queue, and tasks in one workflow."""
QUEUES_PER_LEASE_MAX: Final = 32
"""Queues in one lease request."""
LEASES_PER_CALL_MAX: Final = 1_000
"""Tasks that one request leases."""
SETTLEMENTS_PER_CALL_MAX: Final = 10_000
"""Items in one batch of ack, fail, requeue or extend."""

PRIORITY_MAX: Final = 9
"""The lowest priority. 0 is the highest."""
PRIORITY_DEFAULT: Final = 5
ATTEMPTS_MAX_LIMIT: Final = 1_000
"""The highest value of `max_attempts`."""
ATTEMPTS_MAX_DEFAULT: Final = 5
DELAY_MS_MAX: Final = 3_660 * DAY_MS
"""The longest delay before a task starts."""
LEASE_MS_MIN: Final = 100
"""The shortest lease."""
LEASE_MS_MAX: Final = 12 * HOUR_MS
"""The longest lease. A task can run longer if its worker extends the lease."""
LEASE_MS_DEFAULT: Final = 30 * SECOND_MS
WAIT_MS_MAX: Final = 5 * MINUTE_MS
"""How long one request can wait for a task, a result or a value (long polling)."""
TIMEOUT_MS_MAX: Final = 10 * MINUTE_MS
"""The longest timeout of one request."""
TIMEOUT_MS_DEFAULT: Final = 10 * SECOND_MS
TOKEN_MAX: Final = 2**63 - 1
TOKENS_SKIPPED_BY_RESTORE: Final = 2**44
"""Fencing tokens that a restored cluster skips, so that it never reuses one that the old cluster
granted after the backup. 170 successive restores stay below 2^52, where the tokens of extra groups
begin."""
TOKENS_SKIPPED_BY_GROUP_RESTORE: Final = 2**38
"""The same for an extra group, whose smaller range of tokens is enough for 170 restores."""
RESTORED_INDEX_MIN: Final = 2**46
"""A restored cluster starts above this log index, which no other cluster reaches."""
GROUPS_MAX: Final = 64
"""The Raft groups of one installation, including the home group and retired groups."""
SPREAD_QUEUES_MAX: Final = 256
"""The queues that are spread over the groups of one installation."""

KEY_CHARACTERS_MAX: Final = 256
"""A unique, order, limit or fair key, a key of the key-value store, or an idempotency key."""
PARENTS_MAX: Final = 1_000
"""Tasks that one task may depend on."""
PARENTS_PER_CALL_MAX: Final = 200_000
"""Dependencies of all tasks in one request, which is decoded and logged as a whole."""
CHILDREN_MAX: Final = 10_000
"""Unfinished tasks that may depend on one task."""
FOLLOW_UPS_MAX: Final = 1_000
"""Tasks that one acknowledgement may enqueue."""
BATCHES_MAX: Final = 1_000
"""Queues to which one request enqueues tasks."""
PROGRESS_BYTES_MAX: Final = 4 * KIB
"""The progress that a running task reports."""
TASKS_PER_CONTROL_MAX: Final = 1_000
"""Tasks that one request cancels or confirms."""
TASKS_PER_SWEEP_MAX: Final = 1_000
"""Tasks in one page of a bulk action or a listing."""
TASKS_LOOKED_AT_MAX: Final = 20_000
"""Tasks that one page of a bulk action or a listing scans."""
PARKED_PER_COMMAND_MAX: Final = 1_000
"""Tasks that one command blocks on their limits, or releases from them."""
PARKED_PER_TURN: Final = 100
"""Blocking this many tasks of a fair key on their limits counts as one lease of that key."""
RESERVED_FOR_LEASE_MS: Final = 1_000
"""For how long the limits of an overtaken task wait for a worker once all of them admit it."""
DUE_PER_ENTRY_MAX: Final = 5_000
"""Tasks that one log entry makes ready, expires or evicts, each. Later entries handle the rest."""
FORGOTTEN_AT_ONCE: Final = 500
NEW_AT_ONCE: Final = 1_000
NEW_OBJECTS_AT_ONCE: Final = 200
SETTLED_AT_ONCE: Final = 1_000
"""Tasks that are evicted, created or settled in one step, before the event loop can run."""
CHILDREN_PER_ENTRY_MAX: Final = 5_000
"""Children that one log entry notifies of a finished parent. Later entries handle the rest."""
TIES_PER_ENTRY_MAX: Final = 100_000
"""Parents that one log entry unlinks from a finished child. Each costs a twentieth of notifying a
child."""
BACKOFF_MS_MAX: Final = 30 * DAY_MS
"""The longest backoff before a retry."""
CRASHES_MAX_LIMIT: Final = 1_000
"""The highest value of `max_crashes`."""
RESULT_TTL_MS_MAX: Final = 30 * DAY_MS
"""The longest result TTL."""
INSTANT_MS_MAX: Final = 2**53
CONFIRM_MS_MAX: Final = 7 * DAY_MS
"""The longest time that a prepared task can wait for its confirmation."""
WEIGHT_MAX: Final = 1_000
"""The highest weight of a fair key."""
FAIR_WEIGHTS_MAX: Final = 10_000
"""Fair keys of one queue that have a weight of their own."""
RATE_MAX: Final = 1_000_000
"""The highest number of tasks per period in a rate limit."""
RATE_PERIOD_MS_MAX: Final = 1 * DAY_MS
"""The longest period of a rate limit."""
BURST_MAX: Final = 1_000_000
"""The largest burst of a rate limit."""
AGEING_MS_DEFAULT: Final = 1 * MINUTE_MS
"""The waiting time that counts as much as one priority level."""
AGEING_MS_MAX: Final = 365 * DAY_MS
"""The longest waiting time that can be set to count as one priority level."""
LIMITS_MAX: Final = 10_000
"""Limit keys that have a limit."""
LIMITED_TASKS_MAX: Final = 100_000
"""Pairs of a queue and a task name that have a declared limit."""
LIMITED_TASKS_PER_CALL_MAX: Final = 10_000
"""Such pairs in one declaration."""
OVERRIDES_MAX: Final = 10_000
"""Overrides of the limits of tasks and fair keys."""
QUEUE_LIMITS_SHOWN_MAX: Final = 100
"""Limit keys that are listed for a queue."""
BACKLOGS_SHOWN_MAX: Final = 10
"""Fair keys that are listed with their backlogs for a queue."""
SCHEDULES_MAX: Final = 10_000
"""Schedules in the cluster."""
SCHEDULE_PAYLOAD_BYTES_MAX: Final = 64 * KIB
"""The payload of a schedule's task."""
SCHEDULE_TEXT_CHARACTERS_MAX: Final = 256
"""A cron expression or the name of a time zone."""
JITTER_MS_MAX: Final = 1 * DAY_MS
"""The largest jitter of a schedule."""
MISSED_RUNS_MAX: Final = 1_000
"""Missed ticks that a schedule with the policy `all` catches up on. Older ones are skipped."""
EVENTS_KEPT_MAX: Final = 50_000
"""Recent events that a node keeps for subscribers that reconnect."""
SUBSCRIPTIONS_MAX: Final = 1_000
"""Subscriptions to events on one node."""
SUBSCRIPTIONS_PER_CLIENT_MAX: Final = 500
"""Subscriptions on one native connection, and of one Python client across its connections, so that
one client cannot use up the node's limit."""
EVENTS_PER_BATCH_MAX: Final = 200
"""Events that one subscriber receives before the next subscriber is served."""
EVENTS_UNSENT_BYTES_MAX: Final = 64 * KIB
"""Unsent bytes above which a subscriber receives no more events until it has read some."""
EVENT_MARK_MS: Final = 2 * SECOND_MS
"""The interval at which an idle subscriber receives its current position."""
EVENTS_STALL_MS: Final = 20 * SECOND_MS
"""How long a subscriber may stop reading before it is disconnected."""
FORGOTTEN_KEPT_MAX: Final = 50_000
"""Evicted tasks that are distinguished from unknown ones. At least half as many are always known.
"""

STEPS_MAX: Final = 1_000
"""Steps of one task, including its sleeps and waits."""
STEP_BYTES_MAX: Final = 1 * MIB
"""The names and values of all steps of one task."""
STEP_FAILURES_MAX: Final = 10_000
"""Recorded failures of the steps of one task."""
STEP_ERROR_CHARACTERS_MAX: Final = 1_000
"""The error text of one failed step, and the description of a replay that diverged."""
STEP_NOTE_BYTES_MAX: Final = 32 * KIB
"""What a worker stores with one step or failure to replay it, such as the exception."""
STEP_NOTES_BYTES_MAX: Final = 8 * MIB
"""All such notes of one task, with the names and error texts of its failures."""
ROUND_PAYLOAD_BYTES_MAX: Final = 1 * MIB
"""The arguments of `run.again`, which stay in memory."""
SIGNAL_BYTES_MAX: Final = 64 * KIB
"""The value of one signal."""
SIGNALS_UNREAD_MAX: Final = 100
"""Signals that one task has received and not yet waited for."""
SIGNALS_PER_WAIT_MAX: Final = 16
"""Signal names for which a task waits at a time."""
SIGNAL_KEYS_MAX: Final = 512_000
"""Idempotency keys of signals in one Raft group. A key outlasts at least 350,000 newer ones."""
SIGNAL_TYPE_CHARACTERS_MAX: Final = 200
"""The description of the type that a wait expects of a signal's value."""
STEP_CHILDREN_MAX: Final = 10_000
"""Tasks that the steps of one task start or wait for. One step can start 1,000."""
CHILD_RESULT_BYTES_MAX: Final = 1 * MIB
"""Results of those tasks that are copied into it. Further ones are pinned."""
PINNED_RESULT_BYTES_MAX: Final = 256 * MIB
"""Further results that stay readable until the task has finished, while all durable tasks use less
than half of `DURABLE_BYTES_MAX`. The rest last only for their result TTL."""
DURABLE_BYTES_MAX: Final = 1_024 * MIB
"""Steps and signals of all tasks, which every node holds in memory. Enqueues are rejected from
15/16 of it, so that running tasks can finish."""
FEED_ITEM_BYTES_MAX: Final = 64 * KIB
"""The value of one item of a feed."""
FEED_NAME_CHARACTERS_MAX: Final = 128
"""The name of an item of a feed."""
FEED_NAMES_MAX: Final = 64
"""Different names in the feed of one task."""
FEED_LATEST_BYTES_MAX: Final = 256 * KIB
"""The latest values of all names in the feed of one task."""
FEED_BYTES_MAX: Final = 16 * MIB
"""The newest items of one feed that nodes keep. A reader receives a gap in place of older ones."""
FEED_BYTES_PER_SECOND_MAX: Final = 256 * KIB
"""The rate at which a worker lets one task emit. Above it, `emit` waits."""
FEED_BATCH_BYTES_MAX: Final = 512 * KIB
"""The packed entries of one task in one request."""
FEED_BATCH_ENTRIES_MAX: Final = 5_000
"""Items and retry markers of one task in one request."""
FEED_NOTES_MAX: Final = 25_000
"""The positions that a worker stores with one feed, from which it derives retry markers."""
FEED_NOTE_CHARACTERS_MAX: Final = 160
"""The key of one such position."""
FEED_PAGE_BYTES: Final = 512 * KIB
"""The size at which a reply takes no more entries of one feed."""
FEED_CURSORS_PER_CALL_MAX: Final = 1_000
"""Feeds for which one request waits."""
FEED_CACHE_BYTES: Final = 64 * MIB
"""The newest items of all feeds, which each node keeps in memory. Others come from the history."""
FEEDS_LIVE_BYTES_MAX: Final = 256 * MIB
"""The latest values and notes of all unfinished and dead tasks. Above it, they cannot grow."""
FEEDS_RETAINED_BYTES_MAX: Final = 64 * MIB
"""The latest values of finished tasks that stay in memory. Older ones come from the history."""
RESUMES_IDS_MAX: Final = 10_000
"""Task ids in one request that counts the tasks that a retry would resume."""
PASSED_OVER_MS: Final = 250
"""How long a task with steps waits after a worker that cannot run it asked for it."""
DEBOUNCE_KEY_CHARACTERS_MAX: Final = 240
"""A debounce key."""
ATTEMPT_LOG_BYTES_MAX: Final = 16 * KIB
"""The end of an attempt's log that the history keeps."""
REPORTS_MAX: Final = 500
"""Attempts about which one request reports."""
CALL_SUMMARY_CHARACTERS_MAX: Final = 2_000
"""The name and arguments of a task in the history. Each argument is cut at 500 characters."""
SUMMARIZED_PAYLOAD_BYTES_MAX: Final = 1 * MIB
"""The largest payload whose arguments the history shows and searches."""
EDITED_PAYLOAD_BYTES_MAX: Final = 1 * MIB
"""The payload with which a dead task is retried instead of its own."""
SCHEDULE_RUNS_KEPT: Final = 20
"""Runs of each schedule whose outcomes are kept regardless of the history's retention."""
TIMELINE_REQUEUE_MS_MIN: Final = 1 * SECOND_MS
"""A shorter lease that is requeued without a delay or steps counts as time in the queue."""
TIMELINE_EVENTS_MAX: Final = 5_000
"""A timeline is built from the newest runs and step durations of a task, up to this many."""
LISTED_CALL_CHARACTERS_MAX: Final = 100
PREVIEWED_TASKS_MAX: Final = 5
CHILDREN_COUNTED_MAX: Final = 20_000
"""The children of one task whose states its record counts."""
CHILDREN_LISTED_MAX: Final = 1_000
"""The children that a record lists. Those that failed, are unfinished or were slow come first."""
WORKFLOW_TASKS_SHOWN_MAX: Final = 20_000
"""Tasks of one workflow in a reply."""
HISTORY_MS_MAX: Final = 3_660 * DAY_MS
"""The longest retention of history."""
HISTORY_BACKLOG_BYTES_MAX: Final = 64 * MIB
"""Records that wait in a node's memory to be written. Further ones leave a gap in its history."""
RESULT_VALUE_BYTES_IN_MEMORY: Final = 32 * MIB
"""Celery's and Dramatiq's results in memory, above which the oldest are kept only on disk."""
RESULT_VALUE_MS_IN_MEMORY: Final = 2 * MINUTE_MS
"""How long conditional writes see such a result. Unless the node is full, it stays in memory."""

MEMBERS_MAX: Final = 7
"""Nodes in the cluster. Each additional node slows down every commit."""
DIRECTORY_REPLACED_AFTER_MS: Final = 10 * SECOND_MS
"""How long a member must be unreachable before an empty data directory with its id replaces it.
This is longer than a restart."""

# Limits on the state machine.
QUEUES_MAX: Final = 100_000
"""Queues, including deleted ones that are not evicted yet."""
QUEUES_RESERVED: Final = 30_000
"""Further queues that only follow-ups and schedules may create, so that accepted work continues."""
DELETIONS_PER_FORGETTING: Final = 1_000
"""Until a cluster is upgraded to entry version 6, it evicts deleted queues this rarely."""
TOPIC_CHARACTERS_MAX: Final = 255
"""The name of a topic."""
BINDINGS_MAX: Final = 10_000
"""Bindings in the cluster."""
PUBLISHED_BYTES_MAX: Final = 1_024 * MIB
"""A published payload times its subscribers. It is stored once, but counted for each copy."""
VALUE_BYTES_MAX: Final = 8 * MIB
"""One value in the key-value store."""
VALUES_PER_CALL_MAX: Final = 1_000
"""Keys that one request reads or deletes."""
VALUES_KEPT_MAX: Final = 2_000_000
"""Keys in the key-value store."""
VALUE_BYTES_KEPT_MAX: Final = 1_024 * MIB
"""The size of the key-value store, including keys, which every node holds in memory."""
TASK_NAMES_MAX: Final = 10_000
"""Task names in the statistics by name. For one more, names without unfinished tasks are evicted;
if there are none, the new task keeps its name but is missing from the statistics."""
CRASHES_MAX: Final = 10
"""The default number of crashes after which a task is dead."""
ERRORS_KEPT_PER_TASK: Final = 10
"""Unsuccessful attempts in the history of one task. The newest are kept."""
RESULT_RETENTION_MS: Final = 1 * HOUR_MS
"""How long an outcome is kept by default."""
RESULTS_KEPT_MAX: Final = 100_000
"""Finished tasks in memory. Above this, the oldest is read from the history until its TTL ends."""
RETRY_MEMORY_MS: Final = 2 * TIMEOUT_MS_DEFAULT
"""The minimum time for which a finished task can be read, regardless of its TTL and of
`RESULTS_KEPT_MAX`, so that a call that is retried within its default timeout finds the outcome."""
RECALL_MS: Final = 1 * MINUTE_MS
"""How long a task that was recalled from the history stays in memory, unless a task needs it."""
TOMBSTONE_MS: Final = TIMEOUT_MS_MAX + 1 * MINUTE_MS
"""How long the id of a finished task is recognized even if its outcome is evicted, in lease time.
It is the longest request timeout, plus a margin for clocks and the network."""
TOMBSTONES_KEPT_MAX: Final = 2_000_000
"""Tombstones, at 60 bytes each. The oldest is evicted first."""
TOMBSTONE_MS_MIN: Final = 1 * MINUTE_MS
"""The lease time for which a tombstone is kept even above `TOMBSTONES_KEPT_MAX`."""
RESULT_BYTES_KEPT_MAX: Final = 256 * MIB
"""Results and recorded errors of finished tasks in memory. The oldest is evicted first."""
LEASE_REPLY_BYTES_MAX: Final = 8 * MIB
"""Payloads in one lease response. The first task is granted regardless of its size."""
LEASE_REQUESTS_KEPT_PER_WORKER: Final = 64
"""Recent lease calls of one worker for which a retry returns the same leases."""
LEASE_REQUESTS_KEPT_MAX: Final = 200_000
LEASE_TOKENS_KEPT_MAX: Final = 1_000_000
"""Stored lease calls and their leases, across all workers. The longest idle worker is evicted
first."""
WORKER_FORGOTTEN_AFTER_MS: Final = 10 * MINUTE_MS
"""The lease time after which the stored lease calls of an idle worker are evicted."""
ANSWER_MEMORY_MS: Final = TIMEOUT_MS_MAX + 1 * MINUTE_MS
"""The lease time for which a response is stored for retries. It exceeds the longest timeout."""
ANSWERS_KEPT_MAX: Final = 100_000
"""Responses that are stored for retries. The oldest is evicted first."""
ANSWER_BYTES_KEPT_MAX: Final = 32 * MIB
"""The total size of the stored responses. The oldest is evicted first."""
USED_KEYS_MAX: Final = 5_000_000
"""Idempotency keys of HTTP requests within `ANSWER_MEMORY_MS`; a request with one more is
rejected."""
LEASE_TIME_STEP_MAX_MS: Final = 60 * SECOND_MS
"""The most that one log entry may advance lease time."""

# Limits that the leader's admission control enforces.
TASKS_LIVE_MAX: Final = 5_000_000
"""Unfinished tasks in the cluster. Above this, enqueues are rejected with `queue_full`."""
PAYLOAD_BYTES_LIVE_MAX: Final = 16_384 * MIB
"""Payload bytes of all unfinished tasks. Each node needs up to four times as much disk space."""
RETRY_AFTER_MS: Final = 1_000
"""The retry delay that `queue_full` and `disk_full` suggest."""
OVERLOAD_WAIT_MS_MAX: Final = 3 * SECOND_MS
"""How long new tasks wait on an overloaded leader before they are rejected with `rate_limited`."""
OVERLOAD_BYTES_WAITING_MAX: Final = 32 * MIB
"""New tasks that wait on an overloaded leader. Further ones are rejected immediately."""
WAITERS_MAX: Final = 20_000
"""Calls that may wait on one node at a time for leases, results, values or feeds, each."""
WORKER_ANNOUNCE_MS: Final = 3 * SECOND_MS
"""The interval at which a worker announces itself to the leader."""
WORKER_LISTED_MS: Final = 10 * SECOND_MS
"""How long a worker stays listed after an announcement."""
ASSIGNMENT_ROTATES_MS: Final = 10 * SECOND_MS
"""The interval at which every busy client moves on to the next Raft group."""
ASSIGNMENT_KEPT_MS: Final = 7 * SECOND_MS
"""How long a client keeps the Raft groups that were assigned to it, unless it asks again."""
WORKERS_LISTED_MAX: Final = 10_000
"""Workers that the leader lists. The longest idle worker is evicted first."""
TASKS_LISTED_PER_WORKER_MAX: Final = 100
"""Leased tasks that the worker list shows for each worker, oldest first."""
MEMORY_SHORT_PERCENT: Final = 85
"""The memory use above which new tasks, and signals that no task waits for, are rejected."""
MEMORY_WINDOW_PERCENT: Final = 88
"""The memory use above which each queue starts only `LEASE_WINDOW_TASKS` tasks at a time."""
MEMORY_FULL_PERCENT: Final = 96
"""The memory use above which tasks also resume through a window, and work continues only within
the working room."""
WORKING_ROOM_BYTES: Final = 8 * MIB
"""How far the state of a full node may exceed its lowest size before no further task starts."""
SPILLED_BYTES_MIN: Final = 1 * KIB
"""The smallest result or value that a node keeps on its disk while its memory is short."""
LEASE_WINDOW_TASKS: Final = 256
"""Unfinished tasks of one queue that were started above `MEMORY_WINDOW_PERCENT`."""
FINISHING_LEASES_MAX: Final = 4
"""Running tasks that may use the last memory for steps, so that they finish and free their own."""
FLOOR_DECLARATIONS_MAX: Final = 1_000
"""Further queues, bindings and schedules that a full node accepts, so that workers can start."""
DISK_RESERVE_BYTES: Final = 256 * MIB
"""Free space below which enqueues are rejected, so that acks and compaction can continue."""
JOURNAL_RESERVE_BYTES: Final = 64 * MIB
"""Free space that snapshots and backups never use, because a node stops if it cannot write its
journal."""

# Limits on log entries and replication.
ENTRY_BYTES_TARGET: Final = 256 * KIB
"""The size at which an entry takes no more commands, so that applying it stays quick."""
ENTRY_LEASED_BYTES_MAX: Final = 16 * MIB
"""Payloads that the leader loads for the leases of one entry. Further leases wait for the next."""
ENTRY_COMMANDS_MAX: Final = 2_000
DELAYED_ACK_LEASE_MS_MIN: Final = 5_000
"""The ack of a lease with less time left never waits to share a log entry."""
ENTRIES_IN_FLIGHT_MAX: Final = 4
"""Uncommitted entries at which the leader collects further commands until they fill an entry."""
BYTES_IN_FLIGHT_MAX: Final = 4 * MIB
"""Bytes of uncommitted entries above which the leader holds back full entries too. Divided by the
round-trip time to a follower, this bounds the throughput of bulk enqueues."""
PROPOSALS_WAITING_MAX: Final = 50_000
"""Commands waiting for a log entry before more are rejected; twice as many for lease, ack, fail,
requeue and extend."""
PROPOSAL_BYTES_WAITING_MAX: Final = 64 * MIB
"""Bytes of commands waiting for a log entry above which enqueues are rejected. Acks are still
accepted."""
MESSAGE_BYTES_TARGET: Final = 1 * MIB
"""A message to a follower takes no more entries once it holds this many bytes."""
ENTRIES_PER_MESSAGE_MAX: Final = 1_000
"""Log entries in one message to a follower."""
JOURNAL_BYTES_WAITING_MAX: Final = 64 * MIB
"""Unsynced bytes above which a follower accepts no further entries."""
WORK_PER_TURN: Final = 3_000
"""Estimated microseconds of work after which the state machine yields to the event loop, even in
the middle of a log entry."""
LOG_CACHE_BYTES: Final = 8 * MIB
"""Recent log entries in memory. Older ones are read from disk."""
PAYLOAD_CACHE_BYTES: Final = 8 * MIB
"""Payloads in memory, of the newest and the most recently read tasks."""
PAYLOAD_CHUNK_BYTES: Final = 64 * KIB
"""Payload bytes in one snapshot chunk, which is read as a whole."""
SNAPSHOT_BYTES_PER_TURN: Final = 512 * KIB
"""Snapshot bytes that are sent to one follower in one event-loop iteration."""
SNAPSHOT_PART_BYTES: Final = 256 * KIB
"""Snapshot bytes in one message to a follower."""
BACKUP_PIECE_BYTES: Final = 256 * KIB
"""Bytes of a backup that a node reads and sends at a time."""
BACKUP_PIPE_BYTES: Final = 1 * MIB
"""Bytes of a backup that the operating system's pipe buffers."""
BACKUP_TIMEOUT_MS: Final = 1 * HOUR_MS
"""How long one backup may take. While it runs, modified memory pages are held twice."""
SNAPSHOT_AFTER_BYTES: Final = 64 * MIB
"""A snapshot is written once it would free this many bytes, or once the log has grown by four times
as much."""
SNAPSHOT_AGAIN_AFTER_MS: Final = 5 * SECOND_MS
"""The delay after a failed snapshot, because each attempt costs a fork and a lot of I/O."""
SNAPSHOT_AT_STOP_ENTRIES: Final = 2_000
"""Log entries since the last snapshot above which a stopping node writes one. Replaying this many
takes about a second."""
SNAPSHOT_AFTER_ENTRIES: Final = 50_000
"""Log entries since the last snapshot after which a new one is written."""
PEER_FRAME_BYTES_MAX: Final = 64 * MIB
PEER_BUFFER_BYTES_MAX: Final = 4 * MIB
"""Unsent bytes for one peer above which replication to it pauses, so that a slow or lagging peer
does not delay the others."""

# Limits on client connections.
NATIVE_CALLS_IN_FLIGHT_MAX: Final = 10_000
"""Unanswered calls on one native connection; reading pauses at this number."""
CONNECTIONS_PER_ADDRESS_MAX: Final = 2_000
"""Connections from one IP address. Further ones are closed."""
CLIENT_MEMORY_PERCENT: Final = 6
"""A client budget, as a share of a node's memory. Connections have one, running calls have one, and
unfinished requests share one with unread responses. Above it, a node returns `rate_limited`."""
CLIENT_BYTES_MAX: Final = 1_024 * MIB
"""A client budget, however much memory a node has."""
CONNECTION_BYTES: Final = 8 * KIB
"""What a connection takes from its budget. Connections may also use only 3/4 of the open files."""
CLIENT_STALL_MS: Final = 5 * SECOND_MS
"""How long a large request or response may stall while others need its memory. Its client is then
disconnected."""
FEED_PAGES_BYTES_MAX: Final = 8 * MIB
"""Unread responses and unfinished requests above which readers of feeds receive small pages."""
TOKENS_MAX: Final = 1_000
"""API tokens in a node's tokens file."""
TOKEN_WARNING_MS: Final = 14 * DAY_MS
"""How long an API token is reported before it expires, and after its expiry or last use."""
CERTIFICATE_WARNING_MS: Final = 14 * DAY_MS
"""How long before a certificate expires a node starts to warn."""
HTTP_HEADER_BYTES_MAX: Final = 16 * KIB
"""The request line and headers of an HTTP request. A larger one gets status 414 or 431."""
HTTP_FIRST_REQUEST_TIMEOUT_MS: Final = 75 * SECOND_MS
"""The time from a new connection to the end of its first request's headers. A load balancer may
open connections before it needs them."""
HTTP_IDLE_TIMEOUT_MS: Final = 620 * SECOND_MS
"""The time from the end of one response to the end of the next request's headers. It exceeds the
idle timeouts of load balancers, which return 502 if a request crosses the node's close."""
HTTP_BODY_TIMEOUT_MS: Final = 20 * SECOND_MS
"""The time in which a client must send a request body, or read a response."""
NATIVE_IDLE_TIMEOUT_MS: Final = 10 * MINUTE_MS
"""How long a native connection without pending requests can be idle before it is closed."""
HELLO_BYTES_MAX: Final = 64 * KIB
"""Bytes that a client may send before its hello is accepted, including pipelined calls."""
HELLO_TIMEOUT_MS: Final = 5 * SECOND_MS
