"""Records steps on nodes before `Since.STEP_FAILURES`, during a rolling upgrade.

These nodes store no failures, notes or positions, and the oldest ones store no steps at all.
"""

from collections.abc import Sequence
from typing import Final, override

from msgspec import structs

from raftq.app.durable.drivers.driver import StepDriver
from raftq.app.durable.failures.received import StepFailure
from raftq.app.durable.recording.recorder import ReplayMetadata, StepRecorder
from raftq.app.durable.records.notes import Note
from raftq.app.durable.run.operation import DurableOperation
from raftq.client.methods.base import needing_new_nodes
from raftq.protocol.commands import SuspendItem, WaitItem
from raftq.protocol.errors import RequestError

_UPGRADE_ADVICE: Final = "upgrade the nodes; until then, a replay runs a failed step again"


class OldNodesRecorder(StepRecorder):
    """A recorder that omits from its requests whatever old nodes cannot store."""

    @override
    async def require_step_support(self, driver: StepDriver) -> None:
        """Requeue the task and stop the run if the nodes are too old to store steps.

        A lease does not show whether the nodes support steps, so this requests the task's steps.
        """
        if self.step_count > 0:  # The nodes have already stored a step of this task.
            return
        try:
            with needing_new_nodes("durable steps"):
                await driver.send(lambda client: client.steps(self._attempt.task_id))
        except RequestError as error:  # Any other error is reported when the step is recorded.
            self._state.requeue_and_raise_if_nodes_too_old(error)

    @override
    def _replay_metadata(self, step: DurableOperation) -> ReplayMetadata:
        """Return no failures, no position and no note, because the nodes would reject them."""
        return ReplayMetadata(caught_failures=[], position=0, note=b"")

    @override
    def suspension_for(self, item: WaitItem, note: Note, position: int) -> SuspendItem:
        """Convert a wait to the older `SuspendItem`, which has no position and no note."""
        # `WaitItem` extends `SuspendItem`, so the inherited fields are its first ones.
        inherited_field_count = len(SuspendItem.__struct_fields__)
        return SuspendItem(*structs.astuple(item)[:inherited_field_count])

    @override
    async def _send_failures(
        self,
        driver: StepDriver,
        held: Sequence[StepFailure],
        escaped_wait: str | None,
        divergence: str | None,
    ) -> None:
        """Omit the request that stores failures, because these nodes do not support it.

        Warn if the task has received a failure (`held`), since a replay will not raise it again.
        """
        if held:
            name = held[0].stored.name
            self._attempt.warn("failure_not_recorded", step=name, advice=_UPGRADE_ADVICE)
