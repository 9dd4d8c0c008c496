"""The preStop hook of a node, which keeps it running while its group's quorum depends on it.

With `Parallel` pods, the StatefulSet controller deletes a pod for an update even if one with a
lower ordinal is down, and it ignores the disruption budget.
"""

import time
from collections.abc import Collection, Mapping
from typing import Final

from raftq.kubernetes.api import KubernetesApi, KubernetesError

_SERVICE_SECONDS: Final = 3
"""Every node runs this much longer, until the Service sends it no new connections."""
_SETTLE_SECONDS: Final = 30
"""A node that was needed runs this much longer, to outlast an election, a failed request or the
probation of a node with a new volume."""


def await_quorum(api: KubernetesApi, node: str, members: Collection[str]) -> None:
    """Delay a pod's stop until the quorum can spare it. The preStop hook limits the wait."""
    stop_at = time.monotonic() + _SERVICE_SECONDS  # The Service needs time to remove the pod.
    while time.monotonic() < stop_at:
        try:
            ready = api.ready_pods(members)
        except KubernetesError as error:  # For example, `helm uninstall` has deleted the Role.
            print(f"raftq: warning: {error}")
            ready = {}  # Without the API, the node counts as not needed.
        if is_needed(node, ready, quorum=len(members) // 2 + 1):
            # `ready` maps a pod to its deletion timestamp, so "" means that it is ready and stays.
            awaited = [name for name in members if name != node and ready.get(name) != ""]
            print(f"raftq: the quorum needs {node}, so it waits for {' or '.join(awaited)}")
            stop_at = time.monotonic() + _SETTLE_SECONDS  # Stay long enough for an election.
        time.sleep(_SERVICE_SECONDS)


def is_needed(node: str, ready: Mapping[str, str], quorum: int) -> bool:
    """Return whether stopping `node` would end a quorum, given the result of `ready_pods`.

    Pods stop in the order of their deletion, so that two never wait for each other.
    """
    deleted_at = {name: timestamp for name, timestamp in ready.items() if timestamp}
    if node not in deleted_at:  # For example, it restarts after a failed probe.
        return False
    are_all_deleted, is_quorum_lost = len(deleted_at) == len(ready), len(ready) < quorum
    if are_all_deleted or is_quorum_lost:  # Waiting would preserve no quorum.
        return False
    stop_order = sorted(deleted_at, key=lambda name: (deleted_at[name], name))
    stopped_count = stop_order.index(node) + 1  # This node and all that stop before it.
    return len(ready) - stopped_count < quorum
