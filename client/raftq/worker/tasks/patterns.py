"""The topics to which a task listens."""

import re

import msgspec

from raftq.protocol.errors import InvalidRequest
from raftq.protocol.fields import BINDING_PATTERN
from raftq.protocol.vocabulary import PATTERN_WORDS
from raftq.worker.tasks.options import Policy, TaskOptions


def patterns_of(options: TaskOptions, policy: Policy) -> tuple[str, ...]:
    """Return the patterns of `on`.

    Raises:
        InvalidRequest: One is malformed, or the cluster could not follow the task's policies.
    """
    on = options.get("on", ())
    try:
        patterns = (on,) if isinstance(on, str) else msgspec.convert(on, tuple[str, ...])
    except msgspec.ValidationError:
        raise InvalidRequest(f"on is {on!r}; give a pattern like 'order.*', or a list") from None
    for pattern in patterns:
        if not re.match(BINDING_PATTERN, pattern):
            raise InvalidRequest(f"on is {pattern!r}; it has {PATTERN_WORDS[BINDING_PATTERN]}")
    refused = [*policy.keys, *(x for x in ("unique_key", "confirm_within") if options.get(x))]
    if patterns and refused:
        raise InvalidRequest(
            f"a listener's {refused[0]} comes from its publisher: "
            f"app.topic(…, {refused[0]}=…).publish(…)"
        )
    return patterns
