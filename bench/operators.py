"""Measures what a record costs in each kind of window and join, beside release 1.9.0 and Apache Flink.

    python bench/operators.py targets                  # large backlogs, also in Flink
    python bench/operators.py kinds --check            # fail if an ordinary program has become slower
    python bench/operators.py million-keys             # peak memory, and the largest transaction
    python bench/operators.py readme --only raftlog --records 300000 --rounds 1 --profile stacks.txt

A cost is the processor time of the worker and the broker together. The results of every run are checked.
"""

import argparse
import sys
from pathlib import Path
from statistics import median
from typing import Any, Final

from _blocks import BASELINE, with_costs
from _job_contenders import CONTENDERS, Contenders, running_contenders
from _job_runs import LIVE_PER_S
from _jobs import GAIN_MIN, JOBS, KINDS, MILLION_KEYS, TARGETS
from _report import arguments, console, show, write
from _rounds import Rounds
from contenders import on_flink

SETS: Final = {"targets": list(TARGETS), "kinds": list(KINDS)}
LIVE: Final = "live"


def measure(contenders: Contenders, name: str, options: argparse.Namespace) -> dict[str, Rounds]:
    """Return a job's rounds for each load, which is the size of a backlog or "live"."""
    job, loads = JOBS[name], {}
    if options.load != LIVE:
        for records in options.records or job.records:
            loads[str(records)] = contenders.backlog(name, records, options.only, options.rounds)
    if options.load == LIVE or (options.load is None and job.is_also_live):
        records = round(options.seconds * LIVE_PER_S)
        loads[LIVE] = contenders.live(name, records, options.only, options.live_rounds)
    return loads


def gains(name: str, load: str, rounds: Rounds) -> list[tuple[str, float, float | None]]:
    """Return the title of each comparison, the factor by which the working tree is better, and its target."""
    job = JOBS[name]
    medians = {
        contender: {metric: median(values) for metric, values in with_costs(each).items()}
        for contender, each in rounds.items()
    }
    if (ours := medians.get("raftlog")) is None:
        return []
    targets = {BASELINE: GAIN_MIN if load == LIVE else job.gain, "flink": job.flink_gain}
    found = [
        (f"against {other}", medians[other]["total_us"] / ours["total_us"], target)
        for other, target in targets.items()
        if other in medians
    ]
    if name == MILLION_KEYS and BASELINE in medians:
        found.append(("in memory", medians[BASELINE]["peak_mb"] / ours["peak_mb"], 1))
    return found


def report(results: dict[str, dict[str, Rounds]]) -> list[str]:
    """Print the medians and the gains, and return a description of each target that was missed."""
    rows, missed = [], []
    for name, loads in results.items():
        for load, rounds in loads.items():
            costs = [
                f"{median(with_costs(rounds[each])['total_us']):.2f}" if each in rounds else ""
                for each in CONTENDERS
            ]
            texts = []
            for title, gain, target in gains(name, load, rounds):
                texts.append(f"{gain:.2f} {title}" + ("" if target is None else f" ({target:g})"))
                if target is not None and gain < target:
                    missed.append(f"{name}, {load}: expected a gain of {target:g} {title}, got {gain:.2f}")
            rows.append([name, load, *costs, ", ".join(texts)])
    show("µs of worker and broker for each record", ["job", "load", *CONTENDERS, "gain (target)"], rows)
    return missed


def parse_options() -> argparse.Namespace:
    """Parse the command line."""
    parser = arguments(__doc__)
    choices = [*SETS, *JOBS]
    parser.add_argument(
        "jobs", nargs="+", choices=choices, metavar="JOB", help=f"any of {', '.join(choices)}"
    )
    parser.add_argument("--only", nargs="+", choices=CONTENDERS, default=CONTENDERS, help="the contenders")
    parser.add_argument("--load", choices=["backlog", LIVE], help="measure only with this kind of load")
    parser.add_argument("--records", type=int, nargs="+", help="the sizes of the backlogs")
    parser.add_argument("--rounds", type=int, default=3, help="with a backlog")
    parser.add_argument("--seconds", type=float, default=6, help="of the live stream")
    parser.add_argument("--live-rounds", type=int, default=1)
    parser.add_argument("--warm-ups", type=int, default=10, help="the runs of Flink that are not measured")
    parser.add_argument("--data", type=Path, metavar="FOLDER", help="keep the backlogs there for later runs")
    parser.add_argument(
        "--profile", type=Path, metavar="FILE", help="profile the worker, and keep its stacks"
    )
    parser.add_argument("--check", action="store_true", help="fail if a target is missed")
    return parser.parse_args()


def main() -> int:
    """Measure and report. With ``--check``, return 1 if a target is missed."""
    options = parse_options()
    names = [name for each in options.jobs for name in SETS.get(each, [each])]
    with running_contenders(options.warm_ups, options.data, options.profile) as contenders:
        results = {name: measure(contenders, name, options) for name in names}

    jobs: dict[str, Any] = {
        name: {"title": JOBS[name].title, "loads": loads} for name, loads in results.items()
    }
    write(options.json, {"per_s": LIVE_PER_S, "flink_version": on_flink.VERSION, "jobs": jobs})
    missed = report(results)
    for each in missed:
        console.print(each)
    return int(options.check and bool(missed))


if __name__ == "__main__":
    sys.exit(main())
