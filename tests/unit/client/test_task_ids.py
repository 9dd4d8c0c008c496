"""A generated id counts as unsent exactly once, regardless of other threads."""

import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftq.client.transport import task_ids


def test_an_id_is_new_once() -> None:
    task_ids._record_unsent((b"a", b"b"))
    assert task_ids.take_unsent((b"a",))
    assert not task_ids.take_unsent((b"a", b"b"))
    assert not task_ids.take_unsent((b"b",))


def test_concurrent_sends_never_make_a_foreign_id_count_as_new(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(task_ids, "_GENERATION", 1_000)
    own = [b"%d" % number for number in range(60_000)]

    def send_own() -> int:
        for each in own:
            task_ids._record_unsent((each,))
            task_ids.take_unsent((each,))
        return 0

    def send_foreign() -> int:
        return sum(task_ids.take_unsent((b"foreign",)) for _ in own)

    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as threads:
            runs = [threads.submit(each) for each in (send_own, send_foreign) * 2]
            assert [run.result() for run in runs] == [0] * 4
    finally:
        sys.setswitchinterval(before)
