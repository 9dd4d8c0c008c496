"""What a restore changes in the groups of an installation."""

from tests.unit.core.test_group_rules import JOIN, OPEN, Group, new, put, spread
from tests.unit.core.test_new_cluster import NEW

from raftq.protocol import limits
from raftq.protocol.commands import Enqueue, FoundCluster


def test_home_group_that_drops_its_extra_groups_has_another_hash():
    machine = Group(FoundCluster("home"), put(OPEN)).machine
    state_hash = machine.state_hash
    machine.begin_new_cluster(NEW)
    assert machine.groups.live == [1] and machine.state_hash == state_hash
    machine.begin_new_cluster(NEW, keeps_groups=False)
    assert not machine.groups.extra and not machine.groups.installation
    assert machine.state_hash != state_hash


def test_extra_group_is_paused_until_it_receives_its_settings_again():
    group = Group(JOIN, spread(), Enqueue("q", [new(1)]))
    group.machine.drop_copied_settings()
    assert not group.lease() and group.rejection(Enqueue("q", [new(2)]))
    group.accept(spread())
    assert group.lease()


def test_home_group_keeps_its_own_settings():
    group = Group(FoundCluster("home"), put(OPEN), spread())
    before = group.hashes()
    group.machine.drop_copied_settings()
    assert group.hashes() == before


def test_extra_group_skips_between_one_and_one_and_a_half_gaps_of_tokens():
    machine, gap = Group(JOIN).machine, limits.TOKENS_SKIPPED_BY_GROUP_RESTORE
    for cluster_id, skipped in ((gap // 2, gap), (gap // 2 - 1, gap * 3 // 2 - 1)):
        before = machine.last_token
        machine.begin_new_cluster(f"{cluster_id:032x}")
        assert machine.last_token - before == skipped
