"""Open a node's data directory, after checking its permissions and that it is the expected one."""

import errno
import os
from pathlib import Path

from raftq.common.addresses import address_text
from raftq.common.directories import sync_name
from raftq.common.system_errors import explained
from raftq.node.settings import NodeConfig
from raftq.storage.data_dir import IDENTITY_NAME, JOURNAL_NAME, SNAPSHOTS_NAME, VOTE_NAME, DataDir
from raftq.storage.vote import copy_path


class DataDirUnusable(Exception):
    pass


def open_data_dir(config: NodeConfig) -> DataDir:
    """Open and lock the node's data directory.

    Raises:
        DataDirUnusable: It is unexpectedly empty, or a part of it is not accessible.
        StorageError: See `DataDir.open`.
    """
    directory = config.data_dir
    try:
        _check_permissions(directory)
        if not (directory / IDENTITY_NAME).exists() and not (directory / JOURNAL_NAME).exists():
            _check_may_be_empty(config)
        data_dir = DataDir.open(
            directory,
            node_id=config.node_id,
            members={node: address_text(address) for node, address in config.cluster.items()},
            is_joining=config.join,
        )
    except OSError as error:
        raise DataDirUnusable(
            f"data_dir is {str(directory)!r}, which cannot be used: {explained(error, directory)}"
        ) from None
    if config.started_file is not None and not config.started_file.exists():
        config.started_file.touch()
        sync_name(config.started_file)
    return data_dir


def _check_permissions(directory: Path) -> None:
    """Detect another user's files at startup instead of at the next snapshot."""
    own = [directory / name for name in (IDENTITY_NAME, VOTE_NAME, JOURNAL_NAME, SNAPSHOTS_NAME)]
    for path in (
        *own,
        copy_path(directory / VOTE_NAME),
        *directory.glob(f"{JOURNAL_NAME}/*"),
        *directory.glob(f"{SNAPSHOTS_NAME}/*"),
    ):
        is_denied = not os.access(path, os.R_OK | os.W_OK) and path.exists()
        if is_denied and path.stat().st_uid != os.geteuid():
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), str(path))


def _check_may_be_empty(config: NodeConfig) -> None:
    if config.expect_data:
        source, undo = "expect_data", "start it once without expect_data"
    elif config.started_file is not None and config.started_file.exists():
        source, undo = str(config.started_file), f"remove {config.started_file}"
    else:
        return
    raise DataDirUnusable(
        f"{config.data_dir} has no data, but {source} shows that {config.node_id} has "
        "run before. Check that its volume is mounted and that data_dir is correct. To "
        f"start empty on purpose, {undo}. That loses all tasks unless a majority of the nodes "
        "still has its data"
    )
