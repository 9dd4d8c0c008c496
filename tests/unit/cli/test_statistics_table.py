"""The table of `raftq stats` on a narrow terminal."""

import pytest

from raftq.cli.commands.statistics import _print_names
from raftq.cli.output import terminal
from raftq.protocol.history import Coverage, NameStatistics, Percentiles, Statistics, StatisticsSort

TIMES = Percentiles(120, 450, 900)
ROW = NameStatistics("shop.send_invoice", 1_000, 37, TIMES, TIMES)
REPORT = Statistics(0, 3_600_000, 60_000, [ROW], [], Coverage())
HEADINGS = {"failures": "failed", "per_minute": "per min"}


@pytest.mark.parametrize("sort", [x for x in StatisticsSort if x is not StatisticsSort.CHANGE])
def test_a_narrow_terminal_keeps_the_sorted_column(monkeypatch, capsys, sort):
    monkeypatch.setattr(terminal, "width_of", lambda _: 50)
    _print_names(REPORT, sort)
    header, _ = capsys.readouterr().out.splitlines()
    assert HEADINGS.get(sort, sort.partition("_")[0]) in header


def test_the_table_sorted_by_failures_fits_a_narrow_terminal(monkeypatch, capsys):
    monkeypatch.setattr(terminal, "width_of", lambda _: 45)
    _print_names(REPORT, StatisticsSort.FAILURES)
    header, row = capsys.readouterr().out.splitlines()
    assert "37" in row.split()
    assert max(len(header), len(row)) <= 45
