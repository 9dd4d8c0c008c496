"""The one-byte messages between a worker process and its supervisor, and the exit statuses.

EOF on the socket pair means that the other side has died. An orphaned process stops by itself.
"""

from typing import Final

DRAIN: Final = b"d"
"""To the process: stop leasing and let attempts finish."""
STOP: Final = b"s"
"""To the process: requeue all tasks immediately."""
MAY_RETIRE: Final = b"m"
"""To a process with limits: there is capacity for a successor next to it."""
RETIRED: Final = b"x"
"""To the supervisor: the process has reached a limit and stopped leasing, and needs a successor."""
LOADED: Final = b"l"
"""To the supervisor: the App is imported, the settings are valid and the hooks have started."""
READY: Final = b"r"
"""To the supervisor: the cluster has responded."""
GAVE_UP: Final = b"g"
"""To the supervisor: the process has a fault, leases nothing more, and will exit after a drain."""
IDLE: Final = b"i"
"""To the supervisor of a burst: the queues have nothing ready or running."""
LIMITS_PENDING: Final = b"p"
"""To the supervisor: the cluster is too old for the declarations of the App's limits."""
LIMITS_DECLARED: Final = b"u"
"""To the supervisor: the cluster has been upgraded, and has those declarations."""
ALIVE: Final = b"."
"""To the supervisor, every second: the worker's event loop is responsive."""

IS_REGISTERED: Final = "registered"
"""An argument of the process, if a predecessor has stored the App's limits and schedules."""
HAS_PENDING_LIMITS: Final = "pending-limits"
"""An argument of the process, if that predecessor was waiting to declare the App's limits."""
VIEWS: Final = "views="
"""Begins the argument with the descriptor of `shared_views`, which outlives every process."""
LEASES: Final = "leases="
"""Begins the argument with the descriptor of the file in which the process lists its leases."""

EXIT_STOPPED: Final = 0
EXIT_FAILED: Final = 1
EXIT_USAGE: Final = 2
EXIT_UNRECORDED: Final = 4
"""Some outcomes could not be recorded, so their tasks will run again."""
EXIT_NOT_ALLOWED: Final = 5
EXIT_RECYCLE: Final = 75
"""The process needs a restart, because it has retired or runs code that cannot be stopped."""
PERMANENT_EXITS: Final = (EXIT_USAGE, EXIT_NOT_ALLOWED)
"""A restart would not help."""
EXIT_SECONDS: Final = 5.0
"""How long the interpreter may take to exit after the worker has stopped."""
EXTRA_SECONDS: Final = 20.0
"""The time beyond the drain timeout for cancelling attempts, settling leases and exiting."""
