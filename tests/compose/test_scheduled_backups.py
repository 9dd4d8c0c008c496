"""The manual's commands schedule backups, and restore one after all volumes have been deleted."""

import re

import pytest
from tests.support.deployment.compose_project import patiently
from tests.support.documentation.manual import Page

pytestmark = [pytest.mark.compose, pytest.mark.timeout(900)]


@pytest.fixture
def project(clone):
    yield clone
    clone.reset()


def backups(project):
    return {path.name for path in project.backups.glob("[0-9]*Z")}


@pytest.mark.parametrize("groups", [1, 2])
def test_a_scheduled_backup_restores_the_tasks(project, groups):
    page = Page("operating/deploying.md")
    schedule, listing, restore = (block for block in page.blocks("sh") if "backup" in block)
    if groups == 2:
        (restore_group,) = re.findall(r"`(docker compose run [^`]*group1\")`", page.text)
        schedule, restore = (
            script.replace("--profile backups", "--profile backups --profile groups")
            for script in (schedule, restore.replace(schedule, f"{restore_group}\n{schedule}"))
        )
    project.shell(schedule, RAFTQ_BACKUP_EVERY="3s", RAFTQ_BACKUP_KEEP="2")
    if groups == 2:
        patiently(lambda: any(project.backups.glob("*/*.group1")), "a backup of the second group")
    saved = project.raftq("enqueue", "mail", "saved")["id"]
    patiently(lambda: bool(backups(project)), "the first backup")
    earlier = backups(project)
    patiently(lambda: not earlier & backups(project), "the removal of old backups")
    listed = project.shell(listing)
    newest = max(backups(project))
    assert newest in listed
    backup = f"{newest}/raftq.backup"
    assert (project.backups / f"{backup}.history").exists()
    project.raftq("enqueue", "later", "lost")

    rejected = project.try_shell(f"docker compose run --rm -T restore-backup {backup}")
    assert rejected.returncode != 0 and "in use" in rejected.stderr
    earlier = backups(project)
    project.shell(restore, backup=backup)
    if groups == 2:
        patiently(lambda: project.is_healthy("g1-n1"), "the second group")
        project.raftq("group", "add", "g1-n1:7601,g1-n2:7601,g1-n3:7601", "--force")
    assert project.raftq("status", saved)["state"] == "ready"
    assert [queue["queue"] for queue in project.raftq("queue", "list")["queues"]] == ["mail"]
    patiently(lambda: backups(project) > earlier, "a backup of the restored cluster")
