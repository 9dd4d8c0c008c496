"""A leader asks the kernel for the parts of a snapshot well before it reads them."""

import os
import sys
from pathlib import Path

import pytest

from raftq.consensus.syncobj.adapter import MemberNode, ResumableSerializer
from raftq.protocol.limits import MIB, SNAPSHOT_PART_BYTES


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # PySyncObj never closes the file.
@pytest.mark.only_if(sys.platform == "linux", reason="only Linux receives the hint")
def test_each_part_that_is_sent_requests_the_one_32_mib_later(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requested: list[tuple[int, ...]] = []

    def record_and_fail(_descriptor: int, *request: int) -> None:
        requested.append(request)
        raise OSError  # A file system that rejects the hint must not end the transfer.

    monkeypatch.setattr(os, "posix_fadvise", record_and_fail)
    size, path = SNAPSHOT_PART_BYTES, tmp_path / "current.snapshot"
    path.write_bytes(bytes(2 * size))
    serializer = ResumableSerializer(str(path), size, False, None, None, None)
    parts = [serializer.getTransmissionData(MemberNode("n2")) for _ in range(3)]
    assert parts == [(bytes(size), True, False), (bytes(size), False, False), (b"", False, True)]
    assert requested == [(32 * MIB + n * size, size, os.POSIX_FADV_WILLNEED) for n in (1, 2)]
