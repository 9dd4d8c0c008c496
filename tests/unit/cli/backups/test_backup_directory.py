"""Which backups of a directory are deleted, and which never are."""

import errno
import shutil
from types import SimpleNamespace

import pytest
import typer

from raftq.cli.backups import directory as backup_directory
from raftq.cli.backups.directory import BackupDirectory, SavedBackup
from raftq.storage.backups import BackupMeta, encode_backup

NEW = 99
FULL = OSError(errno.ENOSPC, "full")


def write(directory, index, clusters="a"):
    """Write a backup with a group for each letter, which is also that group's cluster id."""
    directory.mkdir(exist_ok=True)
    for number, cluster in enumerate(clusters):
        meta = BackupMeta(index, 1, "beef", cluster, "n1", 1, "0.3.0")
        name = f"raftq.backup.group{number}" if number else "raftq.backup"
        (directory / name).write_bytes(b"".join(encode_backup(meta, [bytes(1_000)])))
        (directory / f"{name}.history").touch()
    return directory


def fill(root, *indexes, clusters="a"):
    return [write(root / f"{2000 + x}-01-01T000000Z", x, clusters) for x in indexes]


@pytest.fixture(autouse=True)
def no_free_space(monkeypatch):
    monkeypatch.setattr(backup_directory, "usable_bytes", lambda _: 0)


def add(root, keep=1, clusters="a", status=0, errors=(), reported=None, needed=1):
    """Add a backup, whose attempts first fail with `errors`. A `status` makes it incomplete."""
    errors = list(errors)

    def save(file):
        write(file.parent, NEW, clusters)
        if errors:
            raise typer.Exit(1) from errors.pop()
        return [typer.Exit(status)] if status else []

    def measure():
        if status:
            raise typer.Exit(status)
        return needed

    with (directory := BackupDirectory(root)).locked():
        source = SimpleNamespace(save=save, measure=measure)
        return directory.add(source, list(reported or clusters), keep)


def add_incomplete(root, **options):
    with pytest.raises(typer.Exit):
        add(root, status=4, **options)


def kept(root):
    return sorted(x.groups[0].index for x in BackupDirectory(root).backups() if x.groups)


def test_oldest_backups_are_deleted_even_if_the_clock_jumped(tmp_path):
    fill(tmp_path, 2, 3, 4)
    write(tmp_path / "2999-01-01T000000Z", 1)
    add(tmp_path, keep=3)
    assert kept(tmp_path) == [3, 4, NEW]


def test_backups_in_one_second_get_different_names(tmp_path):
    assert len({add(tmp_path, keep=3) for _ in range(3)}) == 3


@pytest.mark.parametrize(
    ("old", "new", "is_kept"),
    [
        ("a", "b", True),
        ("ab", "ac", True),
        ("ab", "cb", True),
        ("ab", "a", True),
        ("a", "ab", False),
        ("ab", "ab", False),
    ],
)
def test_backup_is_replaced_only_by_one_that_has_all_its_clusters(tmp_path, old, new, is_kept):
    (path,) = fill(tmp_path, 1, clusters=old)
    add(tmp_path, clusters=new, reported=old)
    assert path.exists() == is_kept


def test_unreadable_renamed_and_foreign_files_stay(tmp_path):
    unreadable, renamed = fill(tmp_path, 1, 2)
    (unreadable / "raftq.backup").write_bytes(b"")
    renamed.symlink_to(renamed.rename(tmp_path / "before-upgrade"))
    (tmp_path / "2003-01-01T000000Z").write_text("notes")
    before = set(tmp_path.rglob("*"))
    add(tmp_path)
    assert before < set(tmp_path.rglob("*"))


def test_incomplete_backup_displaces_nothing_and_only_its_cluster_replaces_it(tmp_path):
    fill(tmp_path, 1, 2)
    for failure in ({"status": 4}, {"status": 4}, {"errors": [None]}):
        with pytest.raises(typer.Exit):
            add(tmp_path, **failure)
        assert kept(tmp_path) == [1, 2, NEW] and (tmp_path / "incomplete").exists()
    add(tmp_path, clusters="b")
    assert kept(tmp_path) == [1, 2, NEW, NEW]


def test_incomplete_backup_is_replaced_only_by_one_that_has_all_its_groups(tmp_path):
    def saved_clusters():
        return sorted("".join(x.cluster_ids) for x in BackupDirectory(tmp_path).backups())

    for clusters in ("ab", "a", "c") * 3:
        add_incomplete(tmp_path, clusters=clusters, reported=clusters.replace("a", "ab"))
    assert saved_clusters() == ["a", "ab", "c"]
    add(tmp_path, clusters="ab")
    assert saved_clusters() == ["ab", "c"]


def test_full_disk_costs_no_backup_for_an_incomplete_one(tmp_path):
    fill(tmp_path, 1, 2, 3)
    add_incomplete(tmp_path, errors=[FULL])
    assert kept(tmp_path) == [1, 2, 3]


def test_full_disk_costs_an_incomplete_backup_first_unless_it_is_the_only_one(tmp_path):
    write(tmp_path / "incomplete", 3)
    with pytest.raises(typer.Exit):
        add(tmp_path, errors=[FULL])
    assert kept(tmp_path) == [3]
    fill(tmp_path, 1, 2)
    add(tmp_path, keep=9, errors=[FULL])
    assert kept(tmp_path) == [1, 2, NEW]


def test_running_backup_is_left_alone_until_its_process_has_ended(tmp_path):
    running = write(tmp_path / "running", 1, "ab")
    with BackupDirectory(tmp_path).locked(), pytest.raises(typer.Exit):
        add(tmp_path)
    assert running.exists() and kept(tmp_path) == []
    assert SavedBackup.read(add(tmp_path)).cluster_ids == ["a"]


def test_interrupted_deletion_leaves_no_partial_backup(tmp_path, monkeypatch):
    def interrupt(path):
        raise KeyboardInterrupt

    fill(tmp_path, 1)
    monkeypatch.setattr(shutil, "rmtree", interrupt)
    with pytest.raises(KeyboardInterrupt):
        add(tmp_path)
    assert kept(tmp_path) == [NEW]


def test_full_disk_costs_only_as_many_backups_as_needed(tmp_path):
    fill(tmp_path, 1, clusters="b")
    fill(tmp_path, 2, 3, 4, 5)
    add(tmp_path, keep=9, errors=[FULL], needed=2_000)
    assert kept(tmp_path) == [1, 4, 5, NEW]


@pytest.mark.parametrize("error", [FULL, OSError(errno.EIO, "broken"), None])
def test_nothing_is_deleted_for_a_backup_that_would_still_fail(tmp_path, error):
    fill(tmp_path, 1, 2, 3)
    with pytest.raises(typer.Exit):
        add(tmp_path, errors=[error], needed=10_000)
    assert kept(tmp_path) == [1, 2, 3]


def test_last_intact_backup_is_never_deleted_for_space(tmp_path):
    file = fill(tmp_path, 1, 2, 3)[-1] / "raftq.backup"
    file.write_bytes(file.read_bytes()[:-1])
    with pytest.raises(typer.Exit):
        add(tmp_path, errors=[OSError(errno.EDQUOT, "quota")] * 9)
    assert kept(tmp_path) == [2]


@pytest.mark.parametrize(
    ("free", "expected", "is_reached"),
    [
        (12_000, [1, 2, 3, NEW], True),
        (10_500, [1, 3, NEW], True),
        (9_500, [1, NEW], True),
        (8_000, [1, NEW], True),  # This leaves no space for the next backup.
        (7_000, [1, 2, 3, NEW], False),
    ],
)
def test_a_shared_disk_keeps_space_for_the_node_and_the_next_backup(
    tmp_path, monkeypatch, free, expected, is_reached
):
    fill(tmp_path, 1, clusters="b")
    fill(tmp_path, 2, 3)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=100_000, free=free))
    newest = SavedBackup.read(add(tmp_path, keep=9))
    assert BackupDirectory(tmp_path).leave_free(10, newest) == is_reached
    assert kept(tmp_path) == expected
