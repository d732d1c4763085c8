"""The command ``python -m simulator.year``."""

import argparse
import gc
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from simulator.run import Verdict, run_year
from simulator.simulate import EXIT_CODES, EXIT_INTERRUPTED
from simulator.swarm import Profile
from simulator.workers import GC_THRESHOLD
from simulator.year.profile import SHORT, YearProfile
from simulator.year.run import Year
from simulator.year.workloads.catalogue import WORKLOADS


def _arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m simulator.year",
        description="Simulate a year of a cluster and its clients, with quiet weeks, outages and redeploys.",
        epilog="The exit codes are those of `python -m simulator`.",
    )
    add = parser.add_argument
    add("--seed", type=int, default=0, help="determines everything in the run (default: 0)")
    add("--short", action="store_true", help="run one month, which is too short to judge growth")
    add("--only", nargs="+", default=(), choices=WORKLOADS, help="run only these workloads")
    add("--trace", action="store_true", help="print the last events, and the stack of a failure")
    return parser.parse_args(argv)


def _show_month(year: Year) -> None:
    sizes = len(year.censuses[year.site.day])
    print(f"day {year.site.day}: {sizes} sizes counted, {time.process_time():.0f} CPU-seconds", flush=True)


def _listed(counter: Counter[str]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(counter.items()))


def main(argv: Sequence[str]) -> int:
    """Run the command and return its exit code."""
    arguments = _arguments(argv)
    year = replace(SHORT if arguments.short else YearProfile(), workloads=tuple(arguments.only))
    gc.set_threshold(*GC_THRESHOLD)
    try:
        result = run_year(Profile(arguments.seed, year=year), _show_month)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    if result.verdict is not Verdict.GOOD:
        print(*result.fault_log, sep="\n")
    if arguments.trace:
        print(result.events, result.stack, sep="\n")
    print(f"incidents: {_listed(result.faults)}", f"events: {_listed(result.counts)}", sep="\n")
    print(f"seed {arguments.seed}: {result.verdict.value}{f': {result.text}' if result.text else ''}")
    return EXIT_CODES[result.verdict]
