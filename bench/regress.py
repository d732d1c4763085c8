"""Fails if the working tree does more work, or waits longer, than the last release.

The check counts costs instead of timing them, so its result does not depend on the machine's load. Each
version runs the workloads in a process of its own, with three brokers and in virtual time. A cost has
regressed if its median over the seeds exceeds the release's by more than the tolerance. README.md in this
folder lists the costs, and what they cannot show.

    python bench/regress.py [--baseline COMMIT] [--tolerance 0.1] [--seeds 1] [--only 'send*'] [--verbose]

The exit status is 0 if nothing has regressed, 1 if something has, and 2 if the comparison could not be made.
"""

import argparse
import json
import math
import os
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from statistics import median
from typing import Any, Final, TypeAlias

from _regress_workloads import WORKLOADS
from _releases import LAST_COMMIT, ROOT, CannotCompare, unpack

TOLERANCE: Final = 0.1
SEEDS: Final = 1
SLACK: Final = {"sends": 10, "syncs": 6, "wake-ups": 30, "bytes sent": 4096, "bytes written": 4096}
"""The increase in a whole run that never counts as a regression. Some runs have so few of these events that a
single round of heartbeats would exceed the tolerance.
"""
PROFILE_LINES: Final = 8
_COLUMNS: Final = ("brokers instructions", "client instructions", "elapsed µs")

Runs: TypeAlias = Sequence[dict[str, Any]]
"""The runs of one workload, one for each seed. See ``regress_worker.run_once``."""


@dataclass(frozen=True)
class Comparison:
    """One cost of one workload, per record.

    Attributes:
        baseline: The baseline's cost with each seed.
        current: The working tree's cost with each seed.
        slack: The increase that is too small to count.
    """

    baseline: Sequence[float]
    current: Sequence[float]
    slack: float

    @property
    def ratio(self) -> float:
        """The working tree's median divided by the baseline's."""
        old, new = median(self.baseline), median(self.current)
        return new / old if old else math.inf if new else 1.0

    def has_regressed(self, tolerance: float) -> bool:
        """Return whether the cost has grown by more than both the tolerance and the slack."""
        return self.ratio > 1 + tolerance and median(self.current) - median(self.baseline) > self.slack

    def __str__(self) -> str:
        old, new = (
            f"{median(costs):,.5g} ({min(costs):,.5g} to {max(costs):,.5g})"
            for costs in (self.baseline, self.current)
        )
        return f"{self.ratio:.2f} times, from {old} to {new}"


def compare(baseline: Runs, current: Runs) -> dict[str, Comparison]:
    """Compare every cost that occurs in either version."""
    names = sorted({name for run in (*baseline, *current) for name in run["costs"]})
    return {
        name: Comparison(
            [run["costs"].get(name, 0) for run in baseline],
            [run["costs"].get(name, 0) for run in current],
            SLACK.get(name.partition(" ")[2], 0) / baseline[0]["records"],
        )
        for name in names
    }


def grown_functions(baseline: Runs, current: Runs) -> list[tuple[str, float]]:
    """Return the functions whose instructions per record have grown most, and by how many."""
    return (Counter(current[0]["profile"]) - Counter(baseline[0]["profile"])).most_common(PROFILE_LINES)


@contextmanager
def counting(code: Path, workloads: Sequence[str], seeds: int) -> Iterator[Iterator[Runs]]:
    """Start the workloads with the package ``raftlog`` in ``code``, and yield an iterator over their runs."""
    command = [sys.executable, str(Path(__file__).with_name("regress_worker.py")), str(seeds), *workloads]
    with tempfile.TemporaryDirectory(prefix="raftlog-regress-") as folder:
        environment = os.environ | {"PYTHONPATH": str(code), "PYTHONHASHSEED": "0", "TMPDIR": folder}
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as worker:

            def receive() -> Any:
                assert worker.stdout is not None, "the output is a pipe"
                if not (line := worker.stdout.readline()):
                    raise CannotCompare(f"the workloads failed with {code}, and the error is printed above")
                return json.loads(line)

            def results() -> Iterator[Runs]:
                if (package := Path(receive())) != code / "raftlog":
                    raise CannotCompare(f"expected raftlog to be imported from {code}, got {package}")
                for _ in workloads:
                    yield receive()

            try:
                yield results()
            finally:
                worker.kill()


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line. The names of the chosen workloads are in the attribute ``workloads``."""
    parser = argparse.ArgumentParser(description="Fail if the working tree costs more than the last release.")
    parser.add_argument(
        "--baseline", default=LAST_COMMIT, metavar="COMMIT", help="compare with this commit (%(default)s)"
    )
    parser.add_argument(
        "--tolerance", type=float, default=TOLERANCE, help="the allowed increase of a cost (%(default)s)"
    )
    parser.add_argument("--seeds", type=int, default=SEEDS, help="the runs of each workload (%(default)s)")
    parser.add_argument(
        "--only", nargs="+", default=["*"], metavar="PATTERN", help=f"choose among {', '.join(WORKLOADS)}"
    )
    parser.add_argument(
        "--verbose", action="store_true", help="print every cost, and its range over the seeds"
    )
    options = parser.parse_args(arguments)
    if options.seeds < 1:
        parser.error(f"--seeds must be at least 1, got {options.seeds}")
    if not 0 <= options.tolerance < math.inf:
        parser.error(f"--tolerance must be a fraction such as 0.1, got {options.tolerance}")
    for pattern in options.only:
        if not any(fnmatch(name, pattern) for name in WORKLOADS):
            parser.error(f"no workload matches {pattern!r}; the workloads are {', '.join(WORKLOADS)}")
    options.workloads = [name for name in WORKLOADS if any(fnmatch(name, each) for each in options.only)]
    return options


def report(options: argparse.Namespace, baseline: Iterable[Runs], current: Iterable[Runs]) -> int:
    """Compare the runs of the chosen workloads, print the results, and return the exit status."""
    print(f"Costs per record in the working tree, and their ratios to {options.baseline}:")
    print(f"{'workload':20}", *(f"{name:>22}" for name in _COLUMNS))
    failed = []
    for workload, old, new in zip(options.workloads, baseline, current, strict=True):
        costs = compare(old, new)
        shown = [costs.get(name) for name in _COLUMNS]
        cells = [f"{median(each.current):,.1f} {each.ratio:5.2f}" if each else "" for each in shown]
        print(f"{workload:20}", *(f"{cell:>22}" for cell in cells))
        regressed = [name for name, each in costs.items() if each.has_regressed(options.tolerance)]
        for name in costs if options.verbose else regressed:
            print(f"    {'REGRESSED ' if name in regressed else ''}{name}: {costs[name]}")
        if regressed:
            failed.append(workload)
            for function, more in grown_functions(old, new):
                print(f"    {more:+12,.1f} instructions in {function}")
        sys.stdout.flush()
    verdict = f"regressed by more than {options.tolerance:.0%}"
    print(f"These workloads {verdict}: {', '.join(failed)}" if failed else f"No workload {verdict}.")
    return 1 if failed else 0


def main(arguments: Sequence[str] | None = None) -> int:
    """Run both versions, compare them, and return the exit status."""
    options = parse_arguments(arguments)
    try:
        if sys.platform != "linux":
            raise CannotCompare("the workloads use abstract Unix sockets, which require Linux")
        with tempfile.TemporaryDirectory(prefix="raftlog-regress-") as folder:
            release = unpack(options.baseline, Path(folder).resolve() / "release")
            with (
                counting(release, options.workloads, options.seeds) as baseline,
                counting(ROOT, options.workloads, options.seeds) as current,
            ):
                return report(options, baseline, current)
    except CannotCompare as error:
        print(error, file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
