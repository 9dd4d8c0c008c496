"""The program behind `raftq bench`: `python -m raftq.selftest.bench`."""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from raftq.cli import output
from raftq.common.paths import expand_home
from raftq.common.system_errors import explained
from raftq.local_cluster import raise_keyboard_interrupts
from raftq.selftest.bench.bench_cluster import Scale
from raftq.selftest.bench.measure import BenchRequest, BenchUsageError
from raftq.selftest.bench.run import ReportOptions, print_names, print_profile, run_and_report


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the benchmarks that the arguments select, and return the exit status."""
    options = _parser().parse_args(arguments)
    try:
        _run(options)
    except (BenchUsageError, RuntimeError) as error:
        print(f"raftq: {error}", file=sys.stderr)
        return output.EXIT_USAGE if isinstance(error, BenchUsageError) else output.EXIT_FAILED
    except OSError as error:
        print(f"raftq: {explained(error)}", file=sys.stderr)
        return output.EXIT_FAILED
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return output.EXIT_INTERRUPTED
    return 0


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m raftq.selftest.bench",
        description="Benchmark local clusters. `raftq bench --help` describes the options.",
    )
    defaults = Scale()
    for name in ("nodes", "disturbances", "tasks", "payload_bytes"):
        flag = "--" + name.replace("_", "-")
        parser.add_argument(flag, type=int, default=getattr(defaults, name))
    parser.add_argument("--seconds", type=float, default=defaults.seconds)
    parser.add_argument("--rounds", type=int, default=3)
    for flag in ("--case", "--set"):
        parser.add_argument(flag, action="append", default=[])
    for flag in ("--framework", "--list", "--json"):
        parser.add_argument(flag, action="store_true")
    for flag in ("--compare", "--plot", "--profile"):
        parser.add_argument(flag, type=expand_home)
    parser.add_argument("--directory", "--folder", type=expand_home)
    parser.add_argument("--from", dest="source", type=expand_home)
    return parser


def _run(options: argparse.Namespace) -> None:
    if options.list:
        print_names(as_json=options.json)
        return
    scale = Scale(
        options.nodes,
        options.seconds,
        options.disturbances,
        options.tasks,
        options.payload_bytes,
        _node_flags(options.set),
    )
    request = BenchRequest(
        options.case,
        options.rounds,
        scale,
        options.directory or Path.cwd(),
        has_charts=options.plot is not None,
        is_framework=options.framework,
    )
    raise_keyboard_interrupts()
    if options.profile:
        print_profile(request, options.profile, as_json=options.json)
    else:
        report = ReportOptions(options.source, options.compare, options.plot, options.json)
        run_and_report(request, report)


def _node_flags(settings: list[str]) -> dict[str, str]:
    flags: dict[str, str] = {}
    for setting in settings:
        name, separator, value = setting.partition("=")
        if not separator or not name:
            raise BenchUsageError(f"--set is {setting!r}; it must be name=value")
        flags[name.replace("_", "-")] = value
    return flags


if __name__ == "__main__":
    sys.exit(main())
