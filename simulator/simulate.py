"""The command ``python -m simulator``: run seeds or planted bugs, and report what was found."""

import argparse
import gc
import json
import re
import shlex
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from simulator.life.profile import ARCHIVE_STEPS, STEPS
from simulator.run import Result, Verdict, run_once, shrink
from simulator.swarm import CLOCK_FAULTS, ELASTIC_FAULTS, FAULTS, ISOLATED_LEADER, Profile, draw
from simulator.workers import GC_THRESHOLD, worker_pool
from simulator.workloads.pipeline_profile import CLIENT_FAULTS

EXIT_CODES: Final = {Verdict.GOOD: 0, Verdict.CRASH: 3, Verdict.LIVENESS: 4, Verdict.CORRECTNESS: 5}
EXIT_NOT_COVERED: Final = 6
EXIT_MUTANT_SURVIVED: Final = 7
EXIT_INTERRUPTED: Final = 130
EXIT_USAGE: Final = 2
MUTATION_SEEDS: Final = 120
"""The number of seeds to try for a planted bug if none of the saved seeds finds it."""
COVERAGE_SEEDS_MIN: Final = 50
"""With at least this many seeds, every kind of fault and event must occur in some run."""
STEPS_SEEDS_MIN: Final = 400
"""With at least this many seeds, every kind of lifecycle step must occur too. This threshold is higher
because few seeds include a lifecycle run."""
REPEAT_EVERY: Final = 25
"""One in this many seeds runs twice, to check that the simulation is deterministic."""
EVENTS_SHOWN: Final = 40
"""How many events of a failure are shown without ``--trace``."""
COLLECT_EVERY: Final = 25
REPLACED: Final = ("joined", "forgotten")
"""The events that are counted when a broker that lost its data is replaced."""
EVENTS_EXPECTED: Final = (
    "elections",
    "truncations",
    "snapshot installs",
    "log starts moved",
    "joint changes",
    "repairs",
    "amnesias",
    "duplicates recognised",
    "end offsets requested",
    "sends ok",
    "sends failed",
    "sends unknown",
    "sends open",
    "records polled",
    "transactions committed",
    "transactions aborted",
    "commits in doubt",
    "records processed",
    "records processed at-least-once",
    "records processed at-most-once",
    "producer ids replaced",
    "groups forgotten",
    "ProduceRequest repeated late",
    "EnlistRequest repeated late",
    "StageOffsetsRequest repeated late",
    "EndTransactionRequest repeated late",
    "WriteMarkersRequest repeated late",
    "GroupHeartbeatRequest repeated late",
    "requests refused to a user",
    "ProducerFenced",
    "StaleMember",
    "TransactionTimedOut",
    "late ProducerFenced",
    "late StaleMember",
    "went on from an archive",
    "clusters restored",
    "records acknowledged in lives",
    "tables read",
    "records kept through read errors",
    "losses accepted",
    "damaged records deleted",
    "transactions aborted beside a recreated topic",
    "volumes",
    "outages of full disks",
    "Kafka sends ok",
    "Kafka records polled",
    "Kafka members joined",
    "Kafka members were assigned partitions",
    "Kafka offsets committed",
    "Kafka transactions committed",
    "Kafka transactions aborted",
    "Kafka topics changed: partitions",
    "Kafka topics changed: records",
    "Kafka topics changed: settings",
)


class Report:
    """Collects the results of all runs and prints failures.

    Args:
        trace: print the trace of every run, and the stack of a failure.
        shrinks: reduce each failure to the faults that it needs.
        like: the name of the planted bug whose profile these runs use (``--like``), if any.
    """

    def __init__(self, *, trace: bool, shrinks: bool, like: str | None = None) -> None:
        self.results = 0
        self.failed: list[Result] = []
        self.unrepeatable: list[int] = []
        self.faults: Counter[str] = Counter()
        self.counts: Counter[str] = Counter()
        self.seconds = 0.0
        self.cpu_seconds = 0.0
        self.lag_seconds = 0.0
        self._trace = trace
        self._shrinks = shrinks
        self._like = "" if like is None else f"--like {shlex.quote(like)} "

    def add(self, result: Result) -> None:
        """Add a result. Print it if the run failed."""
        self.results += 1
        self.faults += result.faults
        self.counts += result.counts
        self.seconds += result.seconds
        self.cpu_seconds += result.cpu_seconds
        self.lag_seconds = max(self.lag_seconds, result.lag_seconds)
        if result.verdict is not Verdict.GOOD:
            self.failed.append(result)
            self._print_failure(result)
        elif self._trace:
            print(f"\nseed {result.profile.seed}: good")
            print(result.events)

    def _print_failure(self, result: Result) -> None:
        seed = result.profile.seed
        print(f"\nseed {seed}: {result.verdict.value}: {result.text}")
        best = shrink(result) if self._shrinks else result
        print(f"  {len(result.profile.numbers)} faults were injected; the failure needs only these:")
        for line in best.fault_log:
            print(f"    {line}")
        skip = ",".join(map(str, sorted(best.profile.skip)))
        command = f"python -m simulator {self._like}--seed {seed} --seeds 1 --trace"
        print(f"  repeat with: {command}{f' --skip {skip}' if skip else ''}")
        head, *events = best.events.splitlines() or [""]
        print("\n".join([head, *(events if self._trace else events[-EVENTS_SHOWN:])]))
        if self._trace:
            print(best.stack)
        sys.stdout.flush()

    def save_counts(self, path: Path) -> None:
        """Write how often each fault and event happened, for ``--check-counts``."""
        path.write_text(json.dumps({"seeds": self.results, "faults": self.faults, "events": self.counts}))

    def add_counts(self, path: Path) -> None:
        """Add the counts that another command has saved."""
        saved = json.loads(path.read_text())
        self.results += saved["seeds"]
        self.faults.update(saved["faults"])
        self.counts.update(saved["events"])

    def never_happened(self) -> list[str]:
        """Return the kinds of faults and events that never occurred, provided that enough seeds have run."""
        if self.results < COVERAGE_SEEDS_MIN:
            return []
        faults = (*FAULTS, *CLIENT_FAULTS, *ELASTIC_FAULTS, *CLOCK_FAULTS, *ISOLATED_LEADER, *REPLACED)
        steps = (*STEPS, *ARCHIVE_STEPS) if self.results >= STEPS_SEEDS_MIN else ()
        return [name for name in (*faults, *steps) if not self.faults[name]] + [
            name for name in EVENTS_EXPECTED if not self.counts[name]
        ]

    @property
    def exit_code(self) -> int:
        """The exit code of the worst verdict: correctness, then crash, then liveness."""
        for verdict in (Verdict.CORRECTNESS, Verdict.CRASH, Verdict.LIVENESS):
            if any(result.verdict is verdict for result in self.failed):
                return EXIT_CODES[verdict]
        return EXIT_NOT_COVERED if self.unrepeatable or self.never_happened() else 0

    def summary(self) -> str:
        """Return the summary that is printed after the last run."""
        per_minute = self.seconds / 3600 / max(self.cpu_seconds / 60, 1e-9)
        lines = [
            f"{self.results} seeds, {len(self.failed)} failed; {self.seconds / 3600:.2f} simulated hours in "
            f"{self.cpu_seconds:.0f} CPU-seconds ({per_minute:.2f} hours per CPU-minute)",
            "faults: " + _listed(self.faults),
            "events: " + _listed(self.counts),
            f"worst time from acknowledgement to visibility: {self.lag_seconds:.2f} s",
        ]
        lines += [f"never happened: {name}" for name in self.never_happened()]
        lines += [
            f"seed {seed} did not repeat its run: the simulation is not deterministic"
            for seed in self.unrepeatable
        ]
        lines += [f"failed: seed {each.profile.seed}: {each.verdict.value}" for each in self.failed]
        return "\n".join(lines)


def _listed(counter: Counter[str]) -> str:
    return ", ".join(f"{name} {count}" for name, count in sorted(counter.items()))


def simulate(profiles: Sequence[Profile], report: Report, *, progress: bool = True, jobs: int = 1) -> None:
    """Run all profiles in ``jobs`` processes. Some run twice, to check that they are deterministic."""
    begin = time.monotonic()
    numbers = range(1, len(profiles) + 1)
    with ExitStack() as stack:
        if jobs > 1:
            pool = worker_pool(jobs)
            stack.callback(pool.shutdown, cancel_futures=True)
            outcomes = pool.map(_outcome, numbers, profiles)
        else:
            gc.set_threshold(*GC_THRESHOLD)
            outcomes = map(_outcome, numbers, profiles, strict=False)
        for number, (result, repeats) in enumerate(outcomes, 1):
            report.add(result)
            if not repeats:
                report.unrepeatable.append(result.profile.seed)
            if progress and number % 50 == 0:
                print(f"{number} seeds in {time.monotonic() - begin:.0f} s", flush=True)


def _outcome(number: int, profile: Profile) -> tuple[Result, bool]:
    """Run a profile. Return the result and a flag that is False if a second run differed."""
    result = run_once(profile)
    repeats = number % REPEAT_EVERY != 1 or run_once(profile).trace == result.trace
    if number % COLLECT_EVERY == 0:
        gc.collect()
    return result, repeats


_DESCRIPTION: Final = """\
Deterministic simulation tests of raftlog, in the manner of FoundationDB and TigerBeetle.

Each run is a whole cluster in one process: the production code of brokers, clients and controller, on a
simulated network, disk and clock. Faults are injected while clients work: crashes, power cuts, network
partitions, failing disks, and more. Invariants of Raft are checked after every event, and at the end a
checker like Jepsen's looks for lost, duplicated or reordered records.

A seed determines everything in a run, so a failure can be repeated exactly. A report of a failure shows the
faults that it needs and the command that repeats it."""

_EPILOG: Final = """\
examples:
  python -m simulator --seeds 500 --jobs 2     run 500 different clusters in two processes
  python -m simulator --seed 1234 --trace      repeat one run and print its events
  python -m simulator --mutations              check that the simulator finds planted bugs
  python -m simulator --like "two votes in one term" --seed 6 --trace
                                               the run that finds this planted bug, without the bug

exit codes:
  0  no failure
  2  wrong arguments, or a package is missing
  3  crash: an unexpected error
  4  liveness: a quorum made no progress, a cluster without faults held elections, or a run did not end in
     time (virtual, or 120 seconds of CPU time; more for large clusters, total losses and processors)
  5  correctness: a guarantee or an invariant is broken
  6  some kind of fault or event never happened in 50 or more seeds, or a seed did not repeat its run
  7  a planted bug was not found, or a run without it fails, too
  130  Ctrl-C

simulator/README.md describes runs and faults."""


def _fault_numbers(text: str) -> frozenset[int]:
    try:
        return frozenset(int(number) for number in text.split(",") if number)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not a list of numbers like 1,4,5") from None


def _part(text: str) -> tuple[int, int]:
    found = re.fullmatch(r"(\d+)/(\d+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise argparse.ArgumentTypeError(f"expected I/N with I from 1 to N, such as 2/5, got {text!r}")
    return int(found[1]), int(found[2])


def _arguments(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m simulator",
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add(
        "--seeds",
        type=int,
        metavar="N",
        help="how many seeds to run (default: 50; 1 with --seed; 120 for a planted bug)",
    )
    add("--seed", type=int, metavar="SEED", help="the first seed (default: 0)")
    add("--jobs", type=int, default=1, metavar="N", help="the number of processes (default: 1)")
    add("--trace", action="store_true", help="print the last events of each run, also of successful ones")
    add(
        "--skip",
        type=_fault_numbers,
        default="",
        metavar="1,4,5",
        help="leave out the faults with these numbers",
    )
    add("--no-shrink", action="store_true", help="do not reduce a failure to the faults that it needs")
    add(
        "--mutations", action="store_true", help="plant bugs in the source, one at a time; each must be found"
    )
    add("--only", default="", metavar="TEXT", help="with --mutations: only bugs with this text in their name")
    add("--part", type=_part, default="1/1", metavar="I/N", help="with --mutations: only the I-th of N parts")
    add("--like", metavar="NAME", help="use the faults and settings of this planted bug, but do not plant it")
    add("--keep", action="store_true", help="with --mutations: save the seeds that find the bugs")
    add("--save-counts", type=Path, metavar="FILE", help="write how often each fault and event happened")
    add(
        "--check-counts",
        type=Path,
        nargs="+",
        metavar="FILE",
        help="run nothing, but check that every kind of fault and event happened in one of these saved runs",
    )
    arguments = parser.parse_args(argv)
    if arguments.keep and not arguments.mutations:
        parser.error("--keep requires --mutations")
    if arguments.like is not None:
        from simulator.planted.catalogue import MUTATIONS  # imports every module with a planted bug

        if arguments.like not in [mutation.name for mutation in MUTATIONS]:
            parser.error(f"there is no planted bug {arguments.like!r}")
    return arguments


def _plant_bugs(arguments: argparse.Namespace) -> int:
    from simulator.planted.runner import run_all  # imports every module with a planted bug

    seeds = arguments.seeds or MUTATION_SEEDS
    try:
        wrong = run_all(seeds, arguments.only, jobs=arguments.jobs, keep=arguments.keep, part=arguments.part)
    except KeyboardInterrupt:
        print("interrupted: run the same command again to resume", file=sys.stderr)
        return EXIT_INTERRUPTED
    return EXIT_MUTANT_SURVIVED if wrong else 0


def _check_counts(paths: Sequence[Path]) -> int:
    report = Report(trace=False, shrinks=False)
    for path in paths:
        report.add_counts(path)
    for name in report.never_happened():
        print(f"never happened: {name}")
    print(f"checked the faults and events of {report.results} seeds")
    return report.exit_code


def _profile(arguments: argparse.Namespace, seed: int) -> Profile:
    """Return the profile of a seed, adjusted for ``--like`` and ``--skip``."""
    profile = draw(seed)
    if arguments.like is not None:
        from simulator.planted.catalogue import MUTATIONS, shaped  # imports every module with a planted bug

        profile = shaped(next(each for each in MUTATIONS if each.name == arguments.like), profile)
    return profile.without(arguments.skip)


def main(argv: Sequence[str]) -> int:
    """Run the command and return its exit code."""
    arguments = _arguments(argv)
    if find_spec("kio") is None:
        print("simulated Kafka clients need kio: pip install 'raftlog[kafka]'", file=sys.stderr)
        return EXIT_USAGE
    if arguments.mutations:
        return _plant_bugs(arguments)
    if arguments.check_counts:
        return _check_counts(arguments.check_counts)
    first = arguments.seed or 0
    count = arguments.seeds or (1 if arguments.seed is not None else COVERAGE_SEEDS_MIN)
    report = Report(trace=arguments.trace, shrinks=not arguments.no_shrink, like=arguments.like)
    profiles = [_profile(arguments, seed) for seed in range(first, first + count)]
    try:
        simulate(profiles, report, jobs=arguments.jobs)
    except KeyboardInterrupt:
        return EXIT_INTERRUPTED
    print(report.summary())
    if arguments.save_counts:
        report.save_counts(arguments.save_counts)
    return report.exit_code
