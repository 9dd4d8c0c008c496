"""Derives the permissions of each role. A request that is not declared is forbidden to all."""

from collections.abc import Mapping
from typing import Final

from raftq.protocol.operations import OPERATIONS
from raftq.protocol.treatment import Auditing, Roles, Scoping
from raftq.protocol.treatment import Role as Role

_RULES: Final = {
    **{row.name: (row.roles, row.scoping, row.auditing) for row in OPERATIONS},
    # These requests are not calls, so they have no rows.
    "events": (Roles.ANY, Scoping.QUEUES, Auditing.NEVER),
    "metrics": (Roles.VIEW, Scoping.CLUSTER, Auditing.NEVER),
    "backup": (Roles.ADMIN, Scoping.CLUSTER, Auditing.ALWAYS),
}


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
