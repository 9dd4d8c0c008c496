"""The live stacks of attempts that have run for long. Only the leader's memory holds them."""

from typing import Annotated, Final

from msgspec import Meta, Struct

from raftq.protocol import limits
from raftq.protocol.fields import Count, QueueName, Token, WorkerName

SAMPLE_MS: Final = 5 * limits.SECOND_MS
"""How often a worker samples the attempts that have run for at least this long."""
HANGING_MS: Final = 5 * limits.MINUTE_MS
"""An attempt without a time limit counts as hanging once it has not moved for this long."""
ATTEMPTS_MAX: Final = 1_000
STACKS_MAX: Final = 100
STEPS_MAX: Final = 5
LABEL_CHARACTERS_MAX: Final = 256
TEXT_CHARACTERS_MAX: Final = 8_000
_Label = Annotated[str, Meta(max_length=LABEL_CHARACTERS_MAX)]


class SampledAttempt(Struct, array_like=True, frozen=True):
    token: Token
    queue: QueueName
    steps: Annotated[list[_Label], Meta(max_length=STEPS_MAX)]
    unchanged_ms: Count
    has_time_limit: bool

    @property
    def is_hanging(self) -> bool:
        return self.unchanged_ms >= HANGING_MS and not self.has_time_limit


class SharedStack(Struct, array_like=True, frozen=True):
    """A stack, and all attempts of one worker that have it. `LiveStack` explains the fields."""

    place: _Label
    text: Annotated[str, Meta(max_length=TEXT_CHARACTERS_MAX)]
    attempts: Annotated[list[SampledAttempt], Meta(max_length=ATTEMPTS_MAX)]


class ReportStacks(Struct, array_like=True, frozen=True, tag=127, forbid_unknown_fields=True):
    """Replace the stacks that the leader has of a worker. This does not write to the log."""

    worker: WorkerName
    stacks: Annotated[list[SharedStack], Meta(max_length=STACKS_MAX)]


class LiveStack(Struct, array_like=True, frozen=True):
    """Where a running attempt was when its worker last sampled it, a few seconds ago."""

    steps: list[str]
    """The durable steps that are running."""
    place: str
    """The application's innermost line, such as `courier.py:41`. Empty if `text` is encrypted."""
    text: str
    """The frames of the attempt's threads and asyncio tasks, in the format of a traceback."""
    unchanged_ms: int
    """For how long the samples have had the same steps, application frames and progress."""
