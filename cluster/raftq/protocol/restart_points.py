"""Which successful steps a retry from a step would run again, for all that offer such a retry.

The state machine drops them in `restart_from`, and a test compares the two.
"""

from bisect import bisect_left
from typing import Final

from msgspec import Struct

from raftq.protocol.steps import INTERNAL_PREFIX, StepList

RESTART_EFFECT: Final = (
    "runs that step and all later ones again with new idempotency keys, so it can repeat a "
    "payment, and it forgets a refund without undoing it"
)


class RestartPoints(Struct, frozen=True):
    """What a retry with `from_step` would run again with new idempotency keys.

    `steps` has the successful steps and waits in order. For each possible `from_step`, `kept` has
    the number of them that the task keeps. All others run again.
    """

    steps: list[str]
    kept: dict[str, int]

    def repeated(self, from_step: str) -> list[str]:
        return self.steps[self.kept[from_step] :]


def restart_points(records: StepList) -> RestartPoints:
    """Apply the rule that a retry drops the first record of a name, and all later records."""
    steps: list[tuple[tuple[int, int], str]] = []
    highest = 0
    for number, step in enumerate(records.steps, 1):
        highest = max(highest, step.position)
        # A step of an older worker has no position, and follows all that were stored before it.
        steps.append(((step.position, 0) if step.position else (highest, number), step.name))
    failures = [((failure.position, 0), failure.name) for failure in records.failures]
    public = sorted(step for step in steps if not step[1].startswith(INTERNAL_PREFIX))
    kept: dict[str, int] = {}
    for order, name in sorted(steps + failures):
        kept.setdefault(name, bisect_left(public, (order, "")))
    return RestartPoints([name for _, name in public], kept)
