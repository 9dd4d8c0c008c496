"""One run of `raftq bench`: measures or loads results, then prints, compares and plots them."""

from dataclasses import asdict, dataclass
from pathlib import Path

from raftq.cli import output
from raftq.selftest.bench import report
from raftq.selftest.bench.cases import CASES
from raftq.selftest.bench.measure import BenchRequest, BenchUsageError, measured, profiled
from raftq.selftest.bench.plot import CannotPlot, check_can_plot, plot
from raftq.selftest.bench.report import changes, differences
from raftq.selftest.bench.results import BadRecord, BenchRecord, read_record
from raftq.selftest.bench.scaling import CHARTS


@dataclass(frozen=True, slots=True)
class ReportOptions:
    source: Path | None = None
    compare: Path | None = None
    plot: Path | None = None
    as_json: bool = False


def print_names(*, as_json: bool) -> None:
    found = {each.name: each.text for each in (*CASES, *CHARTS)}
    if as_json:
        output.print_json(found)
    else:
        output.print_fields(found)


def run_and_report(request: BenchRequest, wanted: ReportOptions) -> None:
    try:
        old = read_record(wanted.compare) if wanted.compare else None
        if wanted.plot:
            check_can_plot(wanted.plot)
        record = read_record(wanted.source) if wanted.source else measured(request)
        _print(record, old, as_json=wanted.as_json)
        if wanted.plot:
            plot(wanted.plot, record.charts, _title(record))
            output.notify(f"chart written to {wanted.plot}")
    except (BadRecord, CannotPlot) as error:
        raise BenchUsageError(str(error)) from None


def print_profile(request: BenchRequest, stacks_directory: Path, *, as_json: bool) -> None:
    found = profiled(request, stacks_directory)
    if as_json:
        output.print_json({"functions": [asdict(each) for each in found]})
    else:
        report.print_hot(found)
    output.notify(f"stacks written to {stacks_directory}")


def _print(record: BenchRecord, old: BenchRecord | None, *, as_json: bool) -> None:
    changed = changes(record, old) if old else []
    if as_json:
        compared = {"compared": [each.json() for each in changed]} if old else {}
        output.print_json({**record.json(), **compared})
    else:
        report.print_record(record, {each.name: each.text for each in CASES}, changed)
    for difference in differences(record, old) if old else []:
        output.notify(f"the runs differ: {difference}")


def _title(record: BenchRecord) -> str:
    details = {**record.machine, **record.settings}
    wanted = ("raftq", "nodes", "cores", "processor", "fdatasync_ms", "began_at")
    return ", ".join(f"{name} {details.get(name)}" for name in wanted)
