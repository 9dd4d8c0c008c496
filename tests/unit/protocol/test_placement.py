"""Ids and fencing tokens name their Raft group."""

from uuid import UUID, uuid4

import pytest

from raftq.protocol import limits
from raftq.protocol.options import TaskOptions
from raftq.protocol.placement import (
    HOME,
    first_token,
    home_option,
    in_group,
    spread_group,
    token_group,
)

UUID7 = UUID("0190d5a2-7a3b-7c58-8d6e-5f1a2b3c4d5e").bytes
LAST = limits.GROUPS_MAX - 1


def test_the_layout_of_a_spread_id_never_changes():
    assert UUID(bytes=in_group(UUID7, 5)) == UUID("0190d5a2-7a3b-8a9d-856e-5f1a2b3c4d5e")


def test_every_group_has_valid_ids_of_version_8():
    for group in range(limits.GROUPS_MAX):
        made = in_group(UUID7, group)
        assert (spread_group(made), UUID(bytes=made).version) == (group, 8)
        assert in_group(made, 3) == in_group(UUID7, 3)


@pytest.mark.parametrize(
    "other",
    [
        UUID7,
        uuid4().bytes,
        bytes(16),
        b"\xff" * 16,
        UUID("0190d5a2-7a3b-8a9c-856e-5f1a2b3c4d5e").bytes,
        UUID("0190d5a2-7a3b-8a9d-c56e-5f1a2b3c4d5e").bytes,
        UUID("0490d5a2-7a3b-8a9d-856e-5f1a2b3c4d5e").bytes,
    ],
    ids=["version 7", "version 4", "nil", "max", "marker", "variant", "time"],
)
def test_other_ids_name_no_group(other):
    assert spread_group(other) is None


def test_the_token_ranges_are_adjacent_and_exact_in_json():
    for group in range(1, limits.GROUPS_MAX):
        assert token_group(first_token(group) + 1) == group
        assert token_group(first_token(group + 1) - 1) == group
    assert first_token(LAST + 1) <= 2**53


@pytest.mark.parametrize("token", [1, first_token(1) - 1, first_token(LAST + 1), limits.TOKEN_MAX])
def test_other_tokens_belong_to_the_home_group(token):
    assert token_group(token) == HOME


def test_170_restores_stay_within_the_range_of_a_group():
    most = 170 * 3 // 2  # A restore also skips a random amount of up to a half.
    assert token_group(most * limits.TOKENS_SKIPPED_BY_RESTORE) == HOME
    assert token_group(first_token(1) + most * limits.TOKENS_SKIPPED_BY_GROUP_RESTORE) == 1


def test_only_options_that_relate_tasks_across_calls_need_the_home_group():
    assert home_option(None) is None
    assert home_option(TaskOptions(fair_key="a", name="f", depends_on=[UUID7])) is None
    assert home_option(TaskOptions(debounce_key="k")) == "debounce"
    assert home_option(TaskOptions(confirm_within_ms=1)) == "confirm_within"
    for key in ("unique_key", "order_key", "limit_key"):
        assert home_option(TaskOptions(**{key: "k"})) == key
