"""A restored cluster starts above every log index that clients know from earlier clusters."""

from raftq.node.restore import first_index, new_cluster_id

NOW = 1_800_000_000


def test_a_second_restore_of_one_backup_starts_above_the_first_restored_cluster():
    first, second = (first_index(99, new_cluster_id(at)) for at in (NOW, NOW + 60))
    assert second > first + 60 * 10_000


def test_any_cluster_id_skips_indexes_and_keeps_them_exact_in_json():
    assert first_index(99, "0" * 32) > 10**9
    assert first_index(99, "f" * 32) < 2**53
