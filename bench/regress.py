"""Fails if the working tree is slower than the last release.

Both versions run at the same time, each on its own Ray with three brokers. A workload runs in short pairs,
once on each version, and the order alternates from pair to pair. Whatever else the machine is doing therefore
affects both versions alike. Each pair gives three ratios of the working tree's cost to the release's: the
elapsed time, the client's processor time and the brokers' processor time. Processor time varies much less
than elapsed time on a busy machine, but only elapsed time shows a new wait.

A cost has regressed if the median of its ratios exceeds the tolerance, and the median's confidence interval
lies above 1. A workload gets more pairs for as long as one of its intervals includes the tolerance.

    python bench/regress.py [--baseline COMMIT] [--tolerance 0.1] [--pairs 40] [--only 'send*']

The exit status is 0 if nothing has regressed, 1 if something has, and 2 if the comparison could not be made.
The status is also 2 if a processor time exceeds the tolerance, but is too noisy to judge. If that is true
only of an elapsed time, as it often is on a busy machine, the check prints a warning and passes.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import runpy
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, Final, TypeAlias

from regress_worker import WORKLOADS

ROOT: Final = Path(__file__).resolve().parents[1]
TOLERANCE: Final = 0.1
CONFIDENCE: Final = 0.99
PAIRS_PER_STEP: Final = 10
"""The number of pairs between two looks at the results. Fewer than eight cannot reach ``CONFIDENCE``."""
PAIRS_MAX: Final = 40

Version: TypeAlias = Callable[[str], dict[str, float]]
"""Runs the named workload once on one version of raftlog, and returns its costs in seconds per record."""


class CannotCompare(Exception):
    """One of the two versions could not be unpacked or run."""


@dataclass(frozen=True)
class Comparison:
    """One cost of one workload, measured in pairs.

    Attributes:
        name: The name of the cost, such as "elapsed".
        baseline: The baseline's cost in each pair.
        current: The working tree's cost in each pair.
    """

    name: str
    baseline: Sequence[float]
    current: Sequence[float]

    @property
    def ratios(self) -> list[float]:
        """The working tree's cost divided by the baseline's, for each pair, in ascending order."""
        return sorted(new / old for old, new in zip(self.baseline, self.current, strict=True))

    @property
    def median(self) -> float:
        """The median of the ratios."""
        return statistics.median(self.ratios)

    @property
    def interval(self) -> tuple[float, float]:
        """The confidence interval of the median.

        Each ratio is above the true median with a probability of one half, so the interval follows from the
        binomial distribution, as in a sign test. It assumes nothing about the distribution of the noise.
        """
        ratios, count = self.ratios, len(self.ratios)
        rank, tail = -1, 0.0
        while (tail := tail + math.comb(count, rank + 1) / 2**count) <= (1 - CONFIDENCE) / 2:
            rank += 1
        return (0.0, math.inf) if rank < 0 else (ratios[rank], ratios[-1 - rank])

    def is_settled(self, tolerance: float) -> bool:
        """Return whether the whole interval is on one side of the tolerance."""
        low, high = self.interval
        return not low <= 1 + tolerance <= high

    def verdict(self, tolerance: float) -> str:
        """Return "ok", "SLOWER", or "unclear" if the median is too high but noise could explain that."""
        if self.median <= 1 + tolerance:
            return "ok"
        return "SLOWER" if self.interval[0] > 1 else "unclear"


def compare(
    workload: str, baseline: Version, current: Version, tolerance: float, pairs_max: int
) -> list[Comparison]:
    """Run a workload in pairs until every cost is settled, or until there are ``pairs_max`` pairs."""
    old: list[dict[str, float]] = []
    new: list[dict[str, float]] = []
    sides = [(baseline, old), (current, new)]
    for version, _ in sides:
        version(workload)  # the first run pays for imports and for growing the heap
    while True:
        for _ in range(min(PAIRS_PER_STEP, pairs_max - len(old))):
            for version, runs in sides:
                runs.append(version(workload))
            sides.reverse()
        found = [Comparison(name, [run[name] for run in old], [run[name] for run in new]) for name in old[0]]
        if len(old) >= pairs_max or all(each.is_settled(tolerance) for each in found):
            return found


def unpack(commit: str, folder: Path) -> Path:
    """Write the package ``raftlog`` of a commit into a new folder, and return the folder."""
    archive = subprocess.run(
        ["git", "archive", commit, "raftlog"], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        raise CannotCompare(
            f"cannot read commit {commit}: {archive.stderr.decode().strip()}; in a shallow clone, run "
            "`git fetch --unshallow --tags`"
        )
    folder.mkdir()
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder


@contextmanager
def running(code: Path, folder: Path) -> Iterator[Version]:
    """Run a cluster with the package ``raftlog`` in ``code``, and keep its files in a new folder."""
    folder.mkdir()
    command = [sys.executable, str(Path(__file__).with_name("regress_worker.py")), str(folder)]
    environment = {**os.environ, "PYTHONPATH": str(code)}
    worker = subprocess.Popen(
        command, cwd=folder, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0
    )
    requests, responses = worker.stdin, worker.stdout
    assert requests is not None
    assert responses is not None

    def receive() -> Any:
        line = responses.readline()
        if not line:
            raise CannotCompare(f"the benchmark of {code} failed, and its error is printed above")
        return json.loads(line)

    def run(workload: str) -> dict[str, float]:
        with suppress(BrokenPipeError):  # receive() reports that the worker has ended
            requests.write(f"{workload}\n".encode())
        costs: dict[str, float] = receive()
        return costs

    with worker:  # leaving the block closes the worker's input, and waits until it has stopped its Ray
        package = Path(receive()["package"])
        if package != code / "raftlog":
            raise CannotCompare(f"expected raftlog to be imported from {code}, but it came from {package}")
        yield run


def format_row(workload: str, comparison: Comparison, tolerance: float) -> str:
    """Return one line of the table of results."""
    old, new = (statistics.median(costs) * 1e6 for costs in (comparison.baseline, comparison.current))
    low, high = comparison.interval
    return (
        f"{workload:21}{comparison.name:8}{old:11.3f}{new:11.3f}{comparison.median:7.2f}"
        f"{low:7.2f} to {high:4.2f}{len(comparison.ratios):7}  {comparison.verdict(tolerance)}"
    )


def parse_arguments(arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse the command line. The names of the chosen workloads are in the attribute ``workloads``."""
    last_release = runpy.run_path(str(ROOT / "tools" / "release" / "earlier.py"))["LAST_RELEASE"]
    parser = argparse.ArgumentParser(description="Fail if the working tree is slower than the last release.")
    parser.add_argument(
        "--baseline", default=last_release, metavar="COMMIT", help="compare with this commit (%(default)s)"
    )
    parser.add_argument(
        "--tolerance", type=float, default=TOLERANCE, help="the allowed increase of a cost (%(default)s)"
    )
    parser.add_argument(
        "--pairs", type=int, default=PAIRS_MAX, help="the maximum number of pairs per workload (%(default)s)"
    )
    parser.add_argument(
        "--only", nargs="+", default=["*"], metavar="PATTERN", help=f"choose among {', '.join(WORKLOADS)}"
    )
    options = parser.parse_args(arguments)
    if options.pairs < PAIRS_PER_STEP:
        parser.error(f"--pairs must be at least {PAIRS_PER_STEP}, got {options.pairs}")
    if not 0 <= options.tolerance < math.inf:
        parser.error(f"--tolerance must be a fraction such as 0.1, got {options.tolerance}")
    for pattern in options.only:
        if not any(fnmatch(name, pattern) for name in WORKLOADS):
            parser.error(f"no workload matches {pattern!r}; the workloads are {', '.join(WORKLOADS)}")
    options.workloads = [name for name in WORKLOADS if any(fnmatch(name, each) for each in options.only)]
    return options


def report(options: argparse.Namespace, baseline: Version, current: Version) -> int:
    """Compare the chosen workloads, print the results, and return the exit status."""
    print(f"Microseconds per record, and the ratio of the working tree to {options.baseline}:")
    print(f"{'workload':21}{'cost':8}{'baseline':>11}{'current':>11}{'ratio':>7}{'interval':>15}{'pairs':>7}")
    verdicts: dict[str, list[str]] = {"ok": [], "unclear": [], "SLOWER": []}
    is_processor_time_unclear = False
    for workload in options.workloads:
        for each in compare(workload, baseline, current, options.tolerance, options.pairs):
            print(format_row(workload, each, options.tolerance), flush=True)
            verdict = each.verdict(options.tolerance)
            verdicts[verdict].append(f"{workload} ({each.name})")
            is_processor_time_unclear |= verdict == "unclear" and each.name != "elapsed"
    if verdicts["unclear"]:
        print(f"Too noisy to judge, so try more --pairs: {', '.join(verdicts['unclear'])}")
    if verdicts["SLOWER"]:
        print(f"Slower by more than {options.tolerance:.0%}: {', '.join(verdicts['SLOWER'])}")
        return 1
    return 2 if is_processor_time_unclear else 0


def main(arguments: Sequence[str] | None = None) -> int:
    """Start both versions, compare them, and return the exit status."""
    options = parse_arguments(arguments)
    try:
        if sys.platform != "linux":
            raise CannotCompare("measuring the brokers' processor time requires Linux")
        with tempfile.TemporaryDirectory(prefix="raftlog-regress-", ignore_cleanup_errors=True) as name:
            folder = Path(name).resolve()
            release = unpack(options.baseline, folder / "release")
            with (
                running(release, folder / "baseline") as baseline,
                running(ROOT, folder / "current") as current,
            ):
                return report(options, baseline, current)
    except CannotCompare as error:
        print(error, file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
