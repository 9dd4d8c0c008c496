"""What a worker stores with a step or a failure in order to replay it."""

from enum import Enum
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct, field

from raftq.app.tasks.patch_stages import PatchStage

LENIENT_VERSION: Final = 0
"""The version of an `@app.task`, which declares none."""
FIRST_VERSION: Final = 1
"""The version of an `@app.durable` whose `version=` has never been raised."""


class MalformedSignalState(Enum):
    """What has become of a signal whose value did not match the type that its wait expects."""

    FAILED_ATTEMPT = 1
    """Its error has failed an attempt."""
    SKIPPED = 2
    """The wait has taken a later signal instead."""


class CancellationMoment(NamedTuple):
    """When the task cancelled an operation. Operations cancelled together share one moment."""

    last_received_position: int
    """The highest position that the task had received by then, other than cancellations."""
    loop_iteration: int


class DelayedCall(Struct, array_like=True, gc=False):
    """A call that the task made only after a timer or I/O, with the fields of its note."""

    name: str
    woken_at_run_ms: int
    is_from_subtask: bool


class RepairProgress(Struct, array_like=True, gc=False):
    """What the dry runs of a repair have found so far; see `repair/dry_run.py`."""

    request: bytes
    """The value of the operator's signal, which identifies the request."""
    positions_to_hide: list[int] = []
    """The positions of the failures that the second dry run replays as running steps. It is
    empty before the first dry run has finished, and after the repair was dropped."""
    positions_to_withdraw: list[int] = []
    """The positions of those failures whose steps run again if the repair succeeds."""
    would_plain_retry_begin_a_step: bool = False
    """Whether an ordinary retry would begin a step, such as a refund that has not finished."""
    baseline_name_digests: list[int] = []
    """The digests of the names that the task calls if it receives all of its failures."""

    @property
    def has_chosen_failures(self) -> bool:
        """Whether the first dry run has chosen the failures to repair."""
        return len(self.positions_to_hide) > 0


class Note(Struct, omit_defaults=True, gc=False):
    """The metadata that a worker stores with a record, for later replays.

    The cluster treats it as opaque bytes. The keys are short, because it keeps them in memory.
    """

    # What was called.
    version: int = field(default=LENIENT_VERSION, name="v")
    """The version of a strict task, or 0 for any other task."""
    arguments_digest: bytes | None = field(default=None, name="a")
    """The digest of the step's arguments, if they are checked."""
    children: list[bytes] | None = field(default=None, name="c")
    """For a spawn, the digest of each job."""
    all_children: bytes = field(default=b"", name="j")
    """For a spawn, one digest of all jobs in their order. Older workers do not record it."""
    child_calls: bytes = field(default=b"", name="k")
    """For a spawn, digests of the jobs that a compatible change of a child does not affect."""
    child_tasks: list[str] | None = field(default=None, name="ct")
    """For a spawn, the modules and names of its tasks, with which a moved one is recognized."""

    # When and from where it was called.
    is_nested_or_threaded: bool = field(default=False, name="l")
    """Whether a replay may skip or reorder the operation, because it was called inside another
    step or from another thread."""
    is_from_subtask: bool = field(default=False, name="b")
    """Whether it was called by a subtask: an asyncio task that the task's function has started."""
    called_after_position: int = field(default=0, name="p")
    """The highest position that the task had received when it made the call."""
    woken_at_run_ms: int = field(default=0, name="t")
    """If a timer or I/O outside of steps preceded the call, how long the run had lasted by then."""
    other_open_call: DelayedCall | None = field(default=None, name="h")
    """The latest call after a timer or I/O that was still open when this operation ended."""
    call_number: int = field(default=0, name="n")
    """The number of the call among the task's operations, which relates it to the feed. It is 0
    inside another step, and if the call preceded that of an earlier record."""

    # What other versions of the task's code need.
    function_digest: int = field(default=0, name="u")
    """For a step of a strict task, the digest of its function and of what that captures."""
    original_name: str = field(default="", name="o")
    """The step's first name, from which its idempotency key is derived."""
    signals: list[str] | None = field(default=None, name="s")
    """The signals that a wait accepts, if its name does not list them as "signal:a|b" does."""
    is_inserted: bool = field(default=False, name="d")
    """Whether newer code added the operation at a point that older code had already passed."""
    patches: dict[str, bool] | None = field(default=None, name="i")
    """The answers that `run.patched` had given when the operation was called."""
    declared_patches: dict[str, PatchStage] | None = field(default=None, name="P")
    """The patches that the code declared."""
    had_earlier_wait_for_same_signal: bool = field(default=False, name="q")
    """Whether an earlier wait for one of the same signals was open."""
    skippable_at_step: str = field(default="", name="w")
    """For a patch marker, the operation whose call lets a replay omit `run.patched`."""
    is_operator_override: bool = field(default=False, name="z")
    """Whether an operator has added the record, to let older code continue the task."""

    # How it failed.
    exception: bytes = field(default=b"", name="e")
    is_followed_by_retry: bool = field(default=False, name="r")
    """Whether the step was tried again by its own options, so that the task never saw this."""
    is_last_try: bool = field(default=False, name="f")
    """Whether the step's own tries are used up."""
    cancelled_at_run_ms: int | None = field(default=None, name="x")
    """If the task cancelled the operation, how long the run had lasted by then."""
    cancellation_moment: CancellationMoment | None = field(default=None, name="y")
    last_dependent_position: int = field(default=0, name="g")
    """For a failure that is no longer replayed, the last position that may have depended on it."""
    reordered_until_position: int = field(default=0, name="ra")
    """For a failure that a repair has withdrawn, the last position before that repair."""
    malformed_signal_state: MalformedSignalState | None = field(default=None, name="m")
    repair: RepairProgress | None = field(default=None, name="rp")

    @property
    def is_from_durable_task(self) -> bool:
        """Whether an `@app.durable` made the call. An `@app.task` has no version."""
        return self.version != LENIENT_VERSION

    @property
    def is_patch_marker(self) -> bool:
        """Whether this is the note of a patch marker, which shows that `run.patched` returned True.

        Every patch marker names the step at which a replay may skip it, and no other record does.
        """
        return self.skippable_at_step != ""

    @property
    def is_cancellation(self) -> bool:
        return self.cancelled_at_run_ms is not None

    @property
    def follows_timer_or_io(self) -> bool:
        """Whether the task made the call only after a timer or I/O outside of steps."""
        return self.woken_at_run_ms != 0

    @property
    def is_spawn(self) -> bool:
        """Whether it belongs to a spawn, which is the only operation with digests of children."""
        return self.children is not None

    @property
    def is_step_of_durable_task(self) -> bool:
        """Whether it belongs to a step of a strict task. Only those have a digest of a function."""
        return self.function_digest != 0


encode: Final = msgspec.msgpack.Encoder().encode
_decoder: Final = msgspec.msgpack.Decoder(Note)


def decode(stored: bytes) -> Note:
    """Decode a stored note. A record without one gets the defaults."""
    return _decoder.decode(stored) if stored else Note()
