"""Numbers that convert without loss are accepted, and so is an array as the result of a batch."""

from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction
from typing import Any

import numpy as np
import numpy.typing as npt
import pydantic
import pytest
from tests.support.values.value_routes import argument, result, step

from raftq import App, InvalidArguments, TaskFailed
from raftq.app.errors import UnstorableResult

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Row:
    count: int


class Report(pydantic.BaseModel):
    figures: dict[str, Any]


@pytest.mark.parametrize("through", [argument, result, step])
@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (float, np.float64(0.1), 0.1),
        (float, np.float32(0.1), 0.10000000149011612),
        (float, np.float32("nan"), float("nan")),
        (float, np.longdouble(0.5), 0.5),
        (float, np.int64(3), 3.0),
        (float, Fraction(1, 4), 0.25),
        (float, Decimal("0.5"), 0.5),
        (int, np.uint64(2**64 - 1), 2**64 - 1),
        (int, np.float64(3), 3),
        (int, 3.0, 3),
        (int | None, Decimal(2**60 + 1), 2**60 + 1),
        (bool, np.True_, True),
        (str, np.str_("cat"), "cat"),
        (Any, {np.int8(1): [np.float16(2)]}, {1: [2.0]}),
        (list[int], np.array([1.0, 2.0]), [1, 2]),
        (list[list[float]], np.eye(2), [[1.0, 0.0], [0.0, 1.0]]),
        (dict[str, int], {"a": 3.0}, {"a": 3}),
        (Row, Row(np.float64(3)), Row(3)),
        (Report, Report(figures={"sum": np.int64(3)}), Report(figures={"sum": 3})),
        (np.float32, np.float32(0.1), np.float32(0.1)),
    ],
)
def test_a_number_that_converts_without_loss_is_accepted(through, annotation, value, expected):
    assert repr(through(annotation, value)) == repr(expected)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (int, 3.5),
        (int, np.float64("nan")),
        (int, float(2**53 + 1)),
        (int, np.True_),
        (int, np.timedelta64(3, "ns")),
        (float, Decimal("0.1")),
        (float, Fraction(1, 3)),
        (np.float32, 0.1),
        (np.int8, 300),
    ],
)
def test_a_number_that_would_change_is_rejected(annotation, value):
    with pytest.raises(InvalidArguments, match="argument 'value'"):
        argument(annotation, value)


@pytest.mark.parametrize("annotation", [list[float], np.ndarray, npt.NDArray[np.float64]])
def test_a_batch_may_return_an_array(annotation):
    app = App()

    @app.batch(size=3, wait="1s")
    def halve(numbers: list[int]) -> annotation:
        return np.array(numbers) / 2

    with app.testing() as testing:
        jobs = [halve.enqueue(number) for number in (1, 2, 3)]
        testing.advance("1s")
        testing.run_pending(fail_fast=False)
        assert [repr(job.result()) for job in jobs] == ["0.5", "1.0", "1.5"]


def test_each_row_of_a_matrix_is_the_result_of_one_item():
    app = App()

    @app.batch(size=2, wait="1s")
    def embed(words: list[str]) -> list[list[float]]:
        return np.array([[len(word), 0.5] for word in words], dtype=np.float32)

    with app.testing() as testing:
        jobs = [embed.enqueue(word) for word in ("a", "bc")]
        testing.advance("1s")
        testing.run_pending(fail_fast=False)
        assert [job.result() for job in jobs] == [[1.0, 0.5], [2.0, 0.5]]


def test_an_array_of_timestamps_is_not_stored_as_integers():
    app = App()

    @app.batch(size=1, wait="1s")
    def parse(days: list[str]):
        return np.array(days, dtype="datetime64[ns]")

    with app.testing() as testing:
        job = parse.enqueue("2026-12-24")
        testing.advance("1s")
        testing.run_pending(fail_fast=False)
        with pytest.raises(TaskFailed, match="datetime64"):
            job.result()


@pytest.mark.parametrize(
    ("through", "error"), [(argument, InvalidArguments), (result, UnstorableResult)]
)
def test_a_timestamp_of_numpy_is_rejected_with_advice(through, error):
    with pytest.raises(error, match=r"datetime64 .*convert it to Python's datetime"):
        through(None, np.datetime64("2026-12-24"))
