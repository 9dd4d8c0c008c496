"""The index of unique keys in isolation."""

from uuid import UUID

from raftq.core.state.unique_keys import Holder, UniqueKeys


def test_replaced_holder_leaves_no_expiry_timer() -> None:
    """Otherwise a leader would propose an entry for it, unlike one that loaded a snapshot."""
    keys = UniqueKeys()
    keys.take("k", Holder(1, UUID(int=1).bytes, until_ms=800))
    keys.take("other", Holder(2, UUID(int=2).bytes, until_ms=900))
    assert keys.next_ms() == 800
    keys.take("k", Holder(3, UUID(int=3).bytes))
    assert keys.next_ms() == 900
    assert keys.release_expired(900) == ["other"]
    assert keys.next_ms() is None
    assert keys.get("k") is not None
