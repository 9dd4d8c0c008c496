"""Parses one line of a tokens file: `name:hash`, with optional `:role=`, `:queue=` and `:expires=`.

Nodes that predate the optional fields reject a file that uses them.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import UTC, datetime
from fnmatch import translate
from functools import cached_property
from typing import Final

from raftq.protocol.calls import Call
from raftq.protocol.commands import Signal, SignalWithStart
from raftq.protocol.errors import Forbidden, InvalidRequest
from raftq.protocol.fields import NAME_PATTERN
from raftq.protocol.operations import METHODS, OPERATIONS, Auditing, Roles, Scoping
from raftq.protocol.operations import Role as Role
from raftq.protocol.steps import RELEASE_SIGNAL, REPAIR_SIGNAL
from raftq.protocol.values import BACKUP_KEYS, AddToValue, DeleteValues, SetValue
from raftq.protocol.vocabulary import one_of

_TIMESTAMP_FORMAT: Final = "%Y%m%dT%H%M%SZ"


_RULES: Final = {
    **{row.name: (row.roles, row.scoping, row.auditing) for row in OPERATIONS},
    # These requests are not calls, so they have no rows.
    "events": (Roles.ANY, Scoping.QUEUES, Auditing.NEVER),
    "metrics": (Roles.VIEW, Scoping.CLUSTER, Auditing.NEVER),
    "list_tokens": (Roles.VIEW, Scoping.CLUSTER, Auditing.NEVER),
    "backup": (Roles.ADMIN, Scoping.CLUSTER, Auditing.ALWAYS),
}
"""The source of each role's permissions. A request that is not declared is forbidden to all."""


def _names_with(*facts: Roles | Scoping | Auditing) -> frozenset[str]:
    return frozenset(name for fact in facts for name, rule in _RULES.items() if fact in rule)


OPERATIONS_OF: Final[Mapping[Role, frozenset[str]]] = {
    role: _names_with(*(roles for roles in Roles if role in roles.value)) for role in Role
}
CLUSTER_WIDE_OPERATIONS: Final = _names_with(Scoping.CLUSTER)
"""The operations that are forbidden to a token that is limited to some queues."""
AUDITED: Final = _names_with(Auditing.ALWAYS)
"""The operations that the audit log records for every token."""
AUDITED_FOR_OPERATORS: Final = _names_with(Auditing.ALWAYS, Auditing.OPERATORS)
_AUDITED_BY_CONTENT: Final = frozenset(
    name
    for name, kind in METHODS.items()
    if issubclass(kind, (Signal, SignalWithStart, SetValue, AddToValue, DeleteValues))
)
"""The operations that are ordinary traffic, unless `_has_audited_content` applies."""


def is_repair(call: Call) -> bool:
    """Return whether a call sends the repair signal, with or without a key or a new task."""
    return isinstance(call, (Signal, SignalWithStart)) and call.name == REPAIR_SIGNAL


def is_release(call: Call) -> bool:
    """Return whether a call sends the signal of `raftq task release`, in any of its forms."""
    return isinstance(call, (Signal, SignalWithStart)) and call.name == RELEASE_SIGNAL


def _has_audited_content(call: Call) -> bool:
    if isinstance(call, (SetValue, AddToValue)):
        return call.key in BACKUP_KEYS
    if isinstance(call, DeleteValues):
        return not BACKUP_KEYS.isdisjoint(call.keys)
    return is_release(call)


@dataclass(frozen=True)
class Grant:
    """The permissions of an API token. If `queues` is empty, it covers all queues."""

    name: str
    hash: str
    roles: tuple[Role, ...] = (Role.ADMIN,)
    queues: tuple[str, ...] = ()
    expires: datetime | None = None

    @cached_property
    def operations(self) -> frozenset[str]:
        allowed = frozenset(name for role in self.roles for name in OPERATIONS_OF[role])
        return allowed - CLUSTER_WIDE_OPERATIONS if self.queues else allowed

    @cached_property
    def audited(self) -> frozenset[str]:
        """The operations that the audit log records when this token requests them."""
        is_operator = Role.OPERATE in self.roles or Role.ADMIN in self.roles
        return AUDITED_FOR_OPERATORS if is_operator else AUDITED

    def audits(self, operation: str, call: Call) -> bool:
        """Return whether the audit log records this call of an operation by this token."""
        return operation in self.audited or (
            operation in _AUDITED_BY_CONTENT and _has_audited_content(call)
        )

    @cached_property
    def _pattern(self) -> re.Pattern[str]:
        return re.compile("|".join(map(translate, self.queues)))

    def covers(self, queue: str) -> bool:
        return self._pattern.match(queue) is not None

    def require(self, operation: str) -> None:
        """Raise Forbidden unless the token allows this operation."""
        if operation not in self.operations:
            roles = " or ".join(role for role in Role if operation in OPERATIONS_OF[role])
            scope = ", for all queues" if operation in CLUSTER_WIDE_OPERATIONS else ""
            raise Forbidden(f"the token {self.name} may not {operation}: it takes {roles}{scope}")

    def require_call(self, operation: str, call: Call) -> None:
        """Raise Forbidden unless the token allows this call of an operation."""
        self.require(operation)
        if is_repair(call) and Roles.OPERATE.value.isdisjoint(self.roles):
            raise Forbidden(f"the token {self.name} may not repair: it takes operate or admin")

    def require_queue(self, queue: str | None) -> None:
        """Raise Forbidden unless the token covers this queue. None stands for all queues."""
        if self.queues and (queue is None or not self.covers(queue)):
            what = ": name one" if queue is None else f", not for {queue}"
            raise Forbidden(
                f"the token {self.name} is for the queues {', '.join(self.queues)}{what}"
            )

    @property
    def line(self) -> str:
        limits = {
            "role": "" if self.roles == (Role.ADMIN,) else ",".join(self.roles),
            "queue": ",".join(self.queues),
            "expires": self.expires.strftime(_TIMESTAMP_FORMAT) if self.expires else "",
        }
        return ":".join([self.name, self.hash, *(f"{k}={v}" for k, v in limits.items() if v)])


ANYBODY: Final = Grant("anybody", "")
"""The grant of every client on a node that requires no token."""


def roles_of(text: str) -> tuple[Role, ...]:
    """Parse comma-separated roles; raise InvalidRequest if one is unknown."""
    return tuple(one_of(Role, word, "role") for word in text.split(","))


def patterns_of(text: str) -> tuple[str, ...]:
    """Parse comma-separated queue patterns; raise InvalidRequest if one is malformed."""
    patterns = tuple(word.strip() for word in text.split(","))
    for pattern in patterns:
        if not re.match(NAME_PATTERN, pattern.replace("*", "x")):
            raise InvalidRequest(
                f"{pattern!r} is neither a queue name nor a pattern such as 'mail.*'"
            )
    return () if "*" in patterns else patterns


def parse_grant(line: str) -> Grant:
    """Parse a line of a tokens file.

    Raises:
        ValueError: The line is malformed. The message does not quote it, because it may contain a
            token instead of its hash.
    """
    name, *fields = (field.strip() for field in line.split(":"))
    if not (
        re.match(NAME_PATTERN, name) and fields and re.fullmatch("(?i)[0-9a-f]{64}", fields[0])
    ):
        raise ValueError(
            "is not name:hash, with the sha256 of a token as 64 hex digits, like `raftq token new` "
            "prints it"
        )
    options = {key.strip().lower(): text for key, _, text in (x.partition("=") for x in fields[1:])}
    try:
        if len(options) < len(fields) - 1 or options.keys() - {"role", "queue", "expires"}:
            raise ValueError
        expires = None
        if "expires" in options:
            expires = datetime.strptime(options["expires"], _TIMESTAMP_FORMAT).replace(tzinfo=UTC)
        roles = roles_of(options.get("role", "admin"))
        queues = patterns_of(options.get("queue", "*"))
    except ValueError, InvalidRequest:
        raise ValueError(
            "has something after the hash that is invalid; expected fields such as "
            ":role=work:queue=mail.*:expires=20271224T180000Z"
        ) from None
    return Grant(name, fields[0].lower(), roles, queues, expires)
