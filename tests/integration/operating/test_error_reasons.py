"""Errors have the same reason whichever version sent them, and released clients accept reasons."""

import asyncio
import json
import urllib.error
import urllib.request
from contextlib import contextmanager
from pathlib import Path
from uuid import UUID, uuid4

import pytest
from tests.support.compatibility import released

from raftq.cli.output import error_sentence
from raftq.client import AsyncClient
from raftq.history.messages import GetStatus, PeerCall, encode
from raftq.local_cluster import LocalCluster
from raftq.protocol.calls import TaskCall
from raftq.protocol.commands import DeleteQueue, Enqueue
from raftq.protocol.errors import ErrorReason, RaftqError, error_from_code
from raftq.protocol.groups import GroupEntry, GroupState, PutGroup, SpreadQueue, SpreadSettings
from raftq.protocol.history import HistoryCall
from raftq.protocol.options import NewTask, TaskOptions
from raftq.protocol.placement import in_group

PROGRAM = Path(released.__file__).with_name("released_programs") / "error_texts.py"
WITH_GROUPS = released.THIRD_COMMIT
COMMITS = [released.COMMIT, released.SECOND_COMMIT, WITH_GROUPS]
FOREIGN_ID = in_group(UUID("01900000-0000-7000-8000-000000000000").bytes, 1)
REJECTED = {
    ErrorReason.OTHER_GROUP: TaskCall(FOREIGN_ID),
    ErrorReason.NEEDS_ALL_GROUPS: DeleteQueue("spread"),
    ErrorReason.NO_HISTORY: HistoryCall(encode(PeerCall(GetStatus()))),
}


def send(cluster, call):
    """Send a call as it is, without following redirects or falling back to older calls."""

    async def run():
        async with AsyncClient(cluster.addresses) as client:
            return await client._transport.call(call, 30)

    return asyncio.run(run())


def rejection(cluster, call):
    with pytest.raises(RaftqError) as caught:
        send(cluster, call)
    return caught.value


@contextmanager
def home_group(directory, release=None):
    """Run a node without a history that lists an extra group, which is never contacted."""
    cluster = LocalCluster(directory, 1, settings={"history-days": "0"})
    if release is not None:
        cluster.nodes[:] = [released.UpgradableNode(cluster, 1, release)]
    with cluster:
        group = GroupEntry(1, uuid4().hex, [cluster.nodes[0].native], GroupState.OPEN)
        send(cluster, PutGroup(uuid4().hex, group))
        send(cluster, SpreadQueue(SpreadSettings("spread", 0)))
        yield cluster


@pytest.fixture(scope="module")
def current(tmp_path_factory):
    with home_group(tmp_path_factory.mktemp("current")) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def releases():
    return {commit: released.unpack(commit) for commit in COMMITS}


@pytest.mark.parametrize("reason", REJECTED)
def test_a_rejection_has_its_reason(current, reason):
    assert rejection(current, REJECTED[reason]).has_reason(reason)


@pytest.mark.parametrize(
    ("method", "path", "reason"),
    [
        ("GET", f"tasks/{UUID(bytes=FOREIGN_ID)}", "other_group"),
        ("DELETE", "queues/spread", "needs_all_groups"),  # The state machine rejects this one.
    ],
    ids=["read", "command"],
)
def test_a_problem_document_has_the_reason(current, method, path, reason):
    request = urllib.request.Request(f"http://{current.nodes[0].http}/v1/{path}", method=method)
    with pytest.raises(urllib.error.HTTPError) as caught:
        urllib.request.urlopen(request, timeout=30)
    with caught.value as response:
        assert json.load(response)["reason"] == reason


def test_the_rejections_of_a_released_node_with_groups_get_their_reasons(releases, tmp_path):
    with home_group(tmp_path, releases[WITH_GROUPS]) as cluster:
        for reason, call in REJECTED.items():
            assert rejection(cluster, call).has_reason(reason)


@pytest.mark.parametrize("commit", COMMITS[:2])
def test_an_older_node_rejects_newer_calls_recognizably(releases, tmp_path, commit):
    cluster = LocalCluster(tmp_path, 1)
    cluster.nodes[:] = [released.UpgradableNode(cluster, 1, releases[commit])]
    debounced = NewTask(uuid4().bytes, b"", options=TaskOptions(debounce_key="key"))
    with cluster:
        assert rejection(cluster, Enqueue("q", [debounced])).has_reason(ErrorReason.NO_DEBOUNCING)
        unknown = rejection(cluster, SpreadQueue(SpreadSettings("spread", 0)))
    assert "enqueue" in unknown.message, "the node lists its methods"
    assert "enqueue" not in error_sentence(unknown)


@pytest.mark.parametrize("commit", COMMITS)
def test_a_release_and_this_version_understand_each_other(releases, current, commit):
    with releases[commit].start(PROGRAM, current.addresses, FOREIGN_ID.hex()) as program:
        errors = json.loads(program.communicate(timeout=60)[0])
    code, _, details = errors.pop("received")
    assert (code, details) == ("invalid_request", {"reason": "other_group"})
    assert " ids" not in error_sentence(error_from_code(*errors.pop("timeout")))
    assert len(errors) == 1 + COMMITS.index(commit)
    for reason, error in errors.items():
        assert error_from_code(*error).has_reason(ErrorReason(reason))
