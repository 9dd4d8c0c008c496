"""The ways in which nodes and clients can treat an operation. `operations` chooses among them."""

from enum import Enum, StrEnum, auto

from msgspec import Struct

from raftq.protocol.errors import Conflict, NotReady


class Role(StrEnum):
    VIEW = "view"
    PRODUCE = "produce"
    WORK = "work"
    OPERATE = "operate"
    ADMIN = "admin"


class Roles(Enum):
    """The roles that allow an operation."""

    ANY = frozenset(Role)
    VIEW = frozenset({Role.VIEW, Role.OPERATE, Role.ADMIN})
    PRODUCE = frozenset({Role.PRODUCE, Role.WORK, Role.OPERATE, Role.ADMIN})
    WORK = frozenset({Role.WORK, Role.ADMIN})
    DECLARE = frozenset({Role.WORK, Role.OPERATE, Role.ADMIN})
    """A worker declares its App's bindings, schedules and limits when it starts."""
    VIEW_OR_DECLARE = frozenset({Role.VIEW, Role.WORK, Role.OPERATE, Role.ADMIN})
    OPERATE = frozenset({Role.OPERATE, Role.ADMIN})
    ADMIN = frozenset({Role.ADMIN})


class Scoping(Enum):
    """What an operation does for a token that is limited to some queues."""

    CLUSTER = auto()
    """It is forbidden."""
    TASK = auto()
    """Only the task id in its first field is checked, and another queue's task is unknown."""
    QUEUES = auto()
    """It has its own case in the node's scope check, and is forbidden without one."""


class Auditing(Enum):
    """Whose calls the audit log records."""

    NEVER = auto()
    ALWAYS = auto()
    OPERATORS = auto()
    """From an operator it is a decision, such as an approval, and from others ordinary traffic."""


class Routing(Enum):
    """The Raft groups to which a client sends a call."""

    HOME = auto()
    TASK = auto()
    """The group of the task id in its first field."""
    TASKS = auto()
    """The groups of its `ids`."""
    NEW_TASKS = auto()
    """The groups of the tasks that it enqueues."""
    TOKEN = auto()
    """The group that granted its `token`."""
    TOKENS = auto()
    """The groups that granted the tokens of its `items`."""
    ALL = auto()
    """Any or all of them. It has its own handler in `raftq.client.groups`."""


class Work(Enum):
    """How tasks depend on a call, which matters if its group is down or retired by force."""

    NONE = auto()
    """It is a read or an administrative change, and fails fast if its group is down."""
    WAKES = auto()
    """It fails fast too. Its success may promise that a task will run, so it also fails if its
    group is retired."""
    WAITS = auto()
    """Work depends on it, so it uses its whole timeout. This includes the key-value store, in which
    the bridges record results."""
    ADDS = auto()
    """It uses its whole timeout, and its success may promise that a task will run."""


class Execution(Enum):
    """How a node executes a call that is not written to the log as it is."""

    READ = auto()
    """A query of the state machine, which is in `ReadCall`."""
    LIST = auto()
    """Such a query whose cost grows with the state, so that it runs in steps."""
    HISTORY = auto()
    """A query that any node answers from its history, which is in `HistoryRead`."""
    FEED = auto()
    """A read of a feed, which any node answers and which is in `FeedRead`."""
    STATUS = auto()
    """A query about a node, which needs no leader."""
    UNREPLICATED = auto()
    """Any other call that changes no replicated state."""
    COMPOSED = auto()
    """A change that any node makes by sending other calls to the leader."""
    LEASE = auto()
    MEMBERSHIP = auto()


class Admission(Enum):
    """What a leader that is short of capacity does with a command."""

    ALWAYS = auto()
    """It is accepted, because it stores little or frees capacity."""
    NEW_TASKS = auto()
    """It is rejected if the cluster is full, or if only the reserve of disk or memory remains."""
    NO_RESERVE = auto()
    """It is rejected if only the reserve remains."""
    ACK = auto()
    """This and the following ones may use the reserve, each by its own rule in `Reserve`."""
    STEP = auto()
    FEED = auto()
    VALUE = auto()
    SETTING = auto()
    LEASE_UPDATE = auto()
    SIGNAL = auto()
    TASK_CHANGE = auto()


class VersionGate(Struct, frozen=True):
    """Keeps a command out of the log until every node can apply it."""

    version: int
    """The first entry version that has the feature."""
    feature: str
    """The subject of the error message."""
    error: type[Conflict | NotReady] = Conflict
    """`NotReady` makes clients retry, for example if a new cluster's last node starts late."""


class Logged(Struct, frozen=True):
    """How a node executes a command: the leader admits it and writes it to the log."""

    admission: Admission
    gates: list[VersionGate]
    """This is empty only for the commands of the first entry version."""
