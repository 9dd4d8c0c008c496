"""Whatever a released client would reject in a reply is declared in `ADDED_FIELDS`."""

from typing import get_args

import pytest
from msgspec import inspect
from tests.support.compatibility.message_types import RECEIVED, types_within

from raftq.client.transport.credentials import ClientCredentials
from raftq.protocol.added_fields import ADDED_FIELDS, AddedField, Extensible, known_field_count
from raftq.protocol.options import TaskOptions
from raftq.protocol.versions import ENTRY_VERSION

# Both tables describe released code. A new type gets a row, but an existing row never changes.
FIRST_FIELDS = {
    "Backoff": "base_ms kind max_ms jitter_percent",
    "GroupEntry": "number cluster_id addresses state http_addresses",
    "KeyLimit": "concurrency rate",
    "LimitedTask": "queue name is_default_queue",
    "QueueSettings": "paused concurrency rate attempts_max crashes_max backoff result_ttl_ms "
    "ageing_ms tasks_max payload_bytes_max enqueue_rate fair_weights",
    "Quota": "tasks_max payload_bytes_max enqueue_rate",
    "Rate": "count per_ms burst",
    "Schedule": "queue payload cron timezone every_ms missed overlap jitter_ms paused priority "
    "attempts_max options",
    "SpreadSettings": "queue revision settings history_ms",
    "TaskOptions": "expires_at_ms expires_after_ms backoff crashes_max unique_key on_conflict "
    "unique_ms order_key limit_key fair_key depends_on on_parent_failure result_ttl_ms "
    "confirm_within_ms check_queue",
}
ENUM_VALUES = {
    "BackoffKind": "fixed linear exponential",
    "GroupState": "joining open draining retired",
    "MissedRuns": "skip one all",
    "OnConflict": "reject existing replace",
    "OnParentFailure": "cancel run wait",
    "Overlap": "allow skip replace",
    # Only filters contain `waiting`, which the first 0.2.0 does not know.
    "ShownState": "scheduled waiting blocked ready retrying leased done failed dead cancelled "
    "expired",
    "StepKind": "value sleep signal timeout tasks",
    "TaskState": "scheduled blocked ready leased done dead cancelled expired",
}
TYPES = types_within(tuple[RECEIVED]).values()
STRICT = [x.cls for x in TYPES if isinstance(x, inspect.StructType) and x.forbid_unknown_fields]


@pytest.mark.parametrize("kind", STRICT)
def test_every_added_field_is_declared(kind):
    added = [field.name for field in ADDED_FIELDS if field.struct is kind]
    assert not added or kind in get_args(Extensible)
    assert [*kind.__struct_fields__] == [*FIRST_FIELDS[kind.__name__].split(), *added], (
        "released clients reject a new field: put it last, and see protocol/added_fields.py"
    )


def test_the_structs_that_requests_share_stay_strict():
    assert {kind.__name__ for kind in STRICT} == FIRST_FIELDS.keys()


def test_no_enum_of_a_reply_gains_a_value():
    enums = {x.cls.__name__: " ".join(x.cls) for x in TYPES if isinstance(x, inspect.EnumType)}
    assert enums == ENUM_VALUES, "clients reject an unknown value: add a field instead"


def test_a_released_client_receives_only_released_fields():
    visible = [field.name for field in ADDED_FIELDS[: known_field_count("python")]]
    assert visible == ["name", "debounce_key", "debounce_max_ms"]


def test_rows_are_appended_with_a_version_that_released_nodes_lack():
    versions = [field.since for field in ADDED_FIELDS]
    assert versions == sorted(versions)
    assert all(11 < version <= ENTRY_VERSION for version in versions[3:])


@pytest.mark.parametrize(
    ("client_name", "count"),
    [
        (ClientCredentials().hello_params("python")[1], len(ADDED_FIELDS)),
        ("go fields/1", 1),
        ("go fields/9999", len(ADDED_FIELDS)),
        ("", 3),
        ("cornfields/1", 3),
        ("go fields/1 ", 3),
        pytest.param("go fields/" + "9" * 5_000, 3, id="huge"),
    ],
)
def test_the_name_of_a_client_states_its_fields(client_name, count):
    assert known_field_count(client_name) == count


def test_a_default_that_the_encoder_might_not_omit_is_rejected():
    with pytest.raises(TypeError, match="depends_on"):
        AddedField(TaskOptions, "depends_on", ENTRY_VERSION, "a parent")
