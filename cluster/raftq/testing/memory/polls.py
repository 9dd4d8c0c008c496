"""Long polls on an in-memory broker."""

from concurrent.futures import Future

from raftq.protocol.calls import LeaseCall, WaitingCall
from raftq.protocol.replies import Reply


class Poll:
    """A waiting request, whose future receives the reply."""

    def __init__(self, call: WaitingCall, wait_ends_at_ms: int) -> None:
        self.call = call
        self.wait_ends_at_ms = wait_ends_at_ms
        self.future: Future[Reply] = Future()

    @property
    def request(self) -> tuple[str, str] | None:
        """The key that identifies retries of a lease request."""
        call = self.call
        return (call.worker, call.request_id) if isinstance(call, LeaseCall) else None

    def answer(self, reply: Reply | Exception) -> None:
        """Deliver the reply, unless the caller has stopped waiting."""
        if not self.future.set_running_or_notify_cancel():
            return
        if isinstance(reply, Exception):
            self.future.set_exception(reply)
        else:
            self.future.set_result(reply)
