"""Numbers that convert without loss are accepted, and so is an array as the result of a batch."""

import numpy as np
import numpy.typing as npt
import pytest

from raftq import App, TaskFailed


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
