"""On every channel, a value arrives intact, is rejected, is reported, or is a listed exception.

The rows, the channels and the exceptions are in tests/support/values.
"""

import inspect
from collections.abc import Mapping, Sequence
from typing import Any, ParamSpecArgs, TypedDict, TypeVar, get_args, get_origin

import pytest
from tests.support.values.cells import Outcome, reports, run_cell, shape
from tests.support.values.channel_exceptions import EXCEPTIONS
from tests.support.values.channels import CHANNELS, Program, annotated
from tests.support.values.kinds import KINDS, ROWS, Cat, Dog, Patch, kind_of
from tests.support.values.table import FAMILIES, cell_at, exception_for, outcome_at, pinned

import raftq
from raftq import App
from raftq.codecs import Offload
from raftq.protocol import limits

FIRST_OF_EACH_FAMILY = [channels[0] for channels in FAMILIES.values()]
FRAGILE_ROWS = [row for row, kind in ROWS.items() if kind.field]


def rows_with(outcome, family):
    return [row for row in ROWS if pinned()[row][family] is outcome]


@pytest.mark.parametrize("row", ROWS)
def test_a_value_has_its_pinned_outcome_on_every_channel(row):
    for name, channel in CHANNELS.items():
        assert outcome_at(row, name) is pinned()[row][channel.family], (name, cell_at(row, name))


@pytest.mark.parametrize("outcome", [Outcome.SILENT, Outcome.FALSE_ALARM], ids=lambda x: x.name)
def test_no_cell_is_pinned_as_silent_or_as_a_false_alarm(outcome):
    assert [(row, family) for family in FAMILIES for row in rows_with(outcome, family)] == []


def test_every_pinned_row_exists():
    assert pinned().keys() == ROWS.keys()


@pytest.mark.parametrize("listed", EXCEPTIONS, ids=lambda listed: listed.value)
def test_every_kind_and_family_of_an_exception_needs_it(listed):
    cells = [
        (row.partition(",")[0], family)
        for family in FAMILIES
        for row in rows_with(Outcome.EXCEPTION, family)
        if exception_for(row, family) is listed
    ]
    assert cells
    assert {kind for kind, _ in cells} >= set(listed.kinds)
    assert {family for _, family in cells} >= set(listed.families)


@pytest.mark.parametrize("row", FRAGILE_ROWS)
def test_a_warning_names_the_lost_field_and_no_report_shows_a_secret(row):
    for channel in CHANNELS:
        cell = cell_at(row, channel)
        assert "hunter2" not in f"{cell.error} {cell.warnings} {cell.logs}", channel
        if cell.has_substitute:
            assert ROWS[row].field in " ".join(cell.warnings), channel


@pytest.mark.parametrize("row", KINDS)
def test_an_unannotated_result_does_not_change_silently_for_an_annotated_receiver(row):
    def chain(program):
        source = program.app.task(name="source", max_attempts=1)(lambda: program.value)
        (source.s() | program.sink().s()).enqueue()
        return program.run()

    cell = run_cell(KINDS[row], chain)
    assert cell.outcome is not Outcome.SILENT or exception_for(row, "result"), cell


# ------------------------------------------------------------ App(strict_values=True)


@pytest.mark.parametrize("row", FRAGILE_ROWS)
def test_strict_values_turns_a_loss_into_a_failure_before_later_work(row):
    for channel in CHANNELS:
        if cell_at(row, channel).has_substitute:
            cell = run_cell(ROWS[row], channel, strict_values=True)
            assert cell.outcome is Outcome.REJECTED, channel
            assert not cell.has_run_later_work, channel


@pytest.mark.parametrize("channel", FIRST_OF_EACH_FAMILY)
def test_strict_values_accepts_every_intact_value(channel):
    for row in rows_with(Outcome.INTACT, CHANNELS[channel].family):
        cell = run_cell(ROWS[row], channel, strict_values=True)
        assert cell.outcome is Outcome.INTACT, (row, cell)


# ------------------------------------------------------------ thresholds


def join_of(rows, size):
    """Join `size` tasks, of which the last return the rows' values. Return those as they arrive."""
    kinds = [ROWS[row] for row in rows]
    app, padding = App(serializer=kinds[0].serializer), size - len(kinds)
    members = [app.task(name="padding")(lambda: None).s()] * padding
    for index, kind in enumerate(kinds):
        source = annotated(lambda kind=kind: kind.make(), returns=kind.annotation)
        members.append(app.task(name=f"source{index}")(source).s())
    annotation = tuple[*[None] * padding, *(kind.annotation for kind in kinds)]
    with reports() as (warned, logged), app.testing() as testing:
        program = Program(app, testing, kind_of(None, annotation))
        app.group(members).join(program.sink().s()).enqueue()
        shapes = dict(zip(rows, map(shape, program.run()[padding:]), strict=True))
    return shapes, len(warned), len(logged)


@pytest.mark.parametrize(
    ("example", "size"),
    [
        ("model", limits.PARENTS_MAX),
        ("model", limits.PARENTS_MAX + 1),
        *(
            pytest.param(name, limits.PARENTS_MAX + 1, marks=pytest.mark.slow)
            for name, kind in KINDS.items()
            if kind.serializer
        ),
    ],
)
def test_a_large_join_delivers_and_reports_the_same_as_a_join_of_one(example, size):
    small = {
        row: cell
        for row, kind in ROWS.items()
        if kind.serializer is KINDS[example].serializer
        and (cell := cell_at(row, "group_join")).error is None
    }
    shapes, warning_count, log_count = join_of(small, size)
    for row, cell in small.items():
        if not ROWS[row].expected:  # Such a row arrives with a random id.
            assert shapes[row] == shape(cell.received), row
    assert warning_count == sum(len(cell.warnings) for cell in small.values())
    assert log_count == sum(len(cell.logs) for cell in small.values())


def padded(kind, pad_bytes):
    class Padded(TypedDict):
        pad: str
        value: kind.annotation

    value = {"pad": "x" * pad_bytes, "value": kind.make()}
    return kind_of(value, Any if kind.annotation is Any else Padded)


HINTS = kind_of([(1,)] * 50, Any)
CLASS_TAGS = kind_of([Dog("")] * 20, list[Cat | Dog])
UNSET_MARKS = kind_of([Patch(name="a")] * 20, list[Patch])


@pytest.mark.parametrize(
    ("channel", "bytes_max", "kind", "expected"),
    [
        ("argument", limits.PAYLOAD_BYTES_MAX, CLASS_TAGS, ".RR"),
        ("topic", limits.PAYLOAD_BYTES_MAX, UNSET_MARKS, ".RR"),
        ("schedule", limits.SCHEDULE_PAYLOAD_BYTES_MAX, CLASS_TAGS, ".RR"),
        ("next_round", limits.ROUND_PAYLOAD_BYTES_MAX, CLASS_TAGS, ".RR"),
        ("chain", limits.RESULT_BYTES_MAX, HINTS, ".LR"),
        ("result_of_child", limits.CHILD_RESULT_BYTES_MAX, HINTS, ".LR"),
        ("step", limits.STEP_BYTES_MAX, HINTS, ".LR"),
        # These two are listed exceptions: a reader that specifies a type needs no hints.
        ("signal", limits.SIGNAL_BYTES_MAX, HINTS, ".SR"),
        ("feed_item", limits.FEED_ITEM_BYTES_MAX, HINTS, ".SR"),
        ("progress", limits.PROGRESS_BYTES_MAX, HINTS, ".LR"),
        *(
            (channel, bytes_max, kind, ".RR")
            for channel, bytes_max in [
                ("chain", limits.RESULT_BYTES_MAX),
                ("result_of_child", limits.CHILD_RESULT_BYTES_MAX),
                ("step", limits.STEP_BYTES_MAX),
                ("signal", limits.SIGNAL_BYTES_MAX),
                ("feed_item", limits.FEED_ITEM_BYTES_MAX),
            ]
            for kind in (CLASS_TAGS, UNSET_MARKS)
        ),
    ],
)
def test_a_value_has_its_pinned_outcome_near_a_size_limit(channel, bytes_max, kind, expected):
    """The three sizes leave space for the value and its types, for the value, and for neither."""
    cells = [run_cell(padded(kind, bytes_max - free), channel) for free in (2_000, 300, 0)]
    assert "".join(cell.outcome for cell in cells) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("length", "expected"), [(2**16 - 1, "."), (2**16, "L")])
def test_a_tuple_that_is_too_long_for_a_hint_is_logged(length, expected):
    assert run_cell(kind_of((0,) * length, Any), "result").outcome == expected


@pytest.mark.parametrize("channel", CHANNELS)
def test_a_value_arrives_alike_on_both_sides_of_the_offload_threshold(channel, tmp_path):
    codecs = [Offload(tmp_path, above=2_000)]
    for row in "tuple, unannotated", "unset field":
        for pad_bytes in 0, 2_001:
            cell = run_cell(padded(ROWS[row], pad_bytes), channel, codecs=codecs)
            assert cell.outcome is cell_at(row, channel).outcome, (row, pad_bytes)


# ------------------------------------------------------------ completeness

NOT_CHANNELS = {
    "App.replay": "stand-ins replace secrets in a test",
    "Declarations.durable": "takes options",
    "Declarations.task": "takes options",
    "Hook.attach": "takes the App",
}


def public_methods():
    """Return the methods of the exported classes of `raftq.app`, and of those that they return."""
    methods, classes = {}, [getattr(raftq, name) for name in raftq.__all__]
    for owner in classes:
        if inspect.isclass(owner) and owner.__module__.startswith("raftq.app."):
            for _, method in inspect.getmembers(owner, inspect.isfunction):
                if not method.__name__.startswith("_") and method.__qualname__ not in methods:
                    methods[method.__qualname__] = method
                    classes.append(method.__annotations__.get("return"))
    return methods


def is_any_value(annotation):
    if get_origin(annotation) in (list, dict, Sequence, Mapping):
        return is_any_value(get_args(annotation)[-1])
    return annotation in (Any, object) or isinstance(annotation, TypeVar | ParamSpecArgs)


def test_every_public_method_that_takes_or_returns_any_value_has_a_channel():
    methods = public_methods()
    listed = {name for channel in CHANNELS.values() for name in channel.methods} | {*NOT_CHANNELS}
    async_versions = {name.replace(".", ".a") for name in listed}
    carriers = {
        name
        for name, method in methods.items()
        if any(map(is_any_value, method.__annotations__.values()))
    }
    assert carriers - listed - async_versions == set()
    assert listed <= methods.keys()
