"""Judges the recording of a soak test. This module does no I/O.

The samples are divided into four quarters. Caches and histories fill up during the first. Many sizes rise and
fall all the time, so each quarter is represented by its *floor*: the value that nine samples in ten exceed. A
size has levelled off if its floor in the last quarter is within a tolerance of that in the second, or if it
has almost stopped rising since the third.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from itertools import pairwise
from statistics import median, quantiles
from typing import NamedTuple

from tests.soak.recording import Files, Recording, Sample

KIB, MIB = 1 << 10, 1 << 20
VOLUMES_PER_HOUR = 20_000
TRENDS_MINUTES = 30
"""A shorter run ends before its caches are full, so its sizes and times are shown but not judged."""
SAMPLES_MIN = 8
TOLERANCES = {"memory": 8 * MIB, "threads": 3, "open files": 5, "size": 256 * KIB, "files": 10}
SHORT_LIVED = "short-lived processes"
SHORT_LIVED_TOLERANCES = {"count": 2, "memory": 300 * MIB, "threads": 150, "open files": 100}
"""These are about two Ray workers, because the number of short-lived processes varies."""


class Allowance(NamedTuple):
    """Permits sizes whose names match a pattern to grow by an amount for each of the ``Sample.counts``."""

    pattern: str
    amount: float
    per: str


ALLOWANCES = (
    # Ray's agent keeps the counters of every worker that has ever reported metrics.
    Allowance("ray::DashboardAgent *: memory", 100 * KIB, "worker"),
    # Ray never deletes the logs of a worker that has ended. raftlog deletes those of its deployments.
    Allowance("logs/worker-*: files", 2, "worker"),
    Allowance("logs/worker-*: size", 4 * KIB, "worker"),
    Allowance("logs/python-core-*: files", 2, "worker"),
    Allowance("logs/python-core-*: size", 64 * KIB, "worker"),
    Allowance("logs/events/event_CORE_WORKER_*: files", 1, "worker"),
    Allowance("logs/export_events/event_EXPORT_TASK_*: files", 1, "worker"),
    Allowance("logs/runtime_env_setup-*: files", 1, "deploys"),
    # Ray leaves an empty lock file for each package that it has unpacked.
    Allowance("runtime_resources/working_dir_files/: files", 1, "deploys"),
)


class Size(NamedTuple):
    """Something that must level off, and the function that reads it from a sample."""

    name: str
    read: Callable[[Sample], float]
    tolerance: float


@dataclass
class Verdict:
    failures: list[str] = field(default_factory=list)
    figures: list[str] = field(default_factory=list)


def judge(recording: Recording) -> Verdict:
    """Return the failures of a run, and the figures that describe it."""
    samples, outcome = recording.samples, recording.outcome
    verdict = Verdict(["the run has not ended"] if outcome is None else [*outcome.failures])
    if len(samples) < SAMPLES_MIN:
        verdict.failures.append(f"expected at least {SAMPLES_MIN} samples, got {len(samples)}")
        return verdict
    quarters = [samples[len(samples) * each // 4 : len(samples) * (each + 1) // 4] for each in range(4)]
    _judge_work(recording, quarters, verdict)
    trends = Verdict(figures=verdict.figures)
    _judge_latencies(quarters, trends)
    _judge_processor_time(quarters, trends)
    _judge_sizes(quarters[1:], trends)
    if recording.plan.minutes >= TRENDS_MINUTES:
        verdict.failures += trends.failures
    else:
        verdict.figures += [
            f"not judged in under {TRENDS_MINUTES} minutes: {each}" for each in trends.failures
        ]
    return verdict


def _judge_work(recording: Recording, quarters: list[list[Sample]], verdict: Verdict) -> None:
    """Check that the loads kept working without an election, because an idle cluster would level off too."""
    plan, first, last = recording.plan, recording.samples[0], recording.samples[-1]
    counts = ", ".join(f"{name} {count:,}" for name, count in sorted(last.counts.items()))
    verdict.figures.append(f"after {last.seconds / 60:.0f} minutes: {counts}")
    if last.seconds < 60 * plan.minutes:
        verdict.failures.append(f"the run covers {last.seconds / 60:.1f} of its {plan.minutes:g} minutes")
    ends = [each[-1] for each in quarters] if plan.minutes >= TRENDS_MINUTES else [last]
    for load in plan.loads:
        rounds = [0, *(each.counts.get(load, 0) for each in ends)]
        if any(before == after for before, after in pairwise(rounds)):
            verdict.failures.append(f"load {load} has stalled: its completed rounds were {rounds}")
    wanted = round(VOLUMES_PER_HOUR * plan.minutes / 60)
    if "volumes" in plan.loads and last.counts["volume"] < wanted:
        verdict.failures.append(f"expected at least {wanted:,} volumes, got {last.counts['volume']:,}")
    for partition, term in first.terms.items():
        if later := next((each for each in recording.samples if each.terms[partition] > term), None):
            verdict.failures.append(
                f"{partition} went from term {term} to {last.terms[partition]}, "
                f"and had its first election in minute {later.seconds / 60:.1f}"
            )


def _judge_latencies(quarters: list[list[Sample]], verdict: Verdict) -> None:
    """Compare the last quarter with the first: the typical round, and the slowest round of a bad sample."""
    for load in sorted({name for each in quarters[0] for name in each.latencies}):
        early, late = ([s.latencies[load] for s in each if load in s.latencies] for each in quarters[::3])
        if min(len(early), len(late)) < 2:
            continue  # The run is too short, or the load is reported as stalled.
        typical = [median(each.median_s for each in part) for part in (early, late)]
        slow = [quantiles([e.worst_s for e in part], n=10, method="inclusive")[-1] for part in (early, late)]
        for kind, (before, after), margin_s in (("typical", typical, 0.01), ("slow", slow, 0.1)):
            line = f"load {load}: a {kind} round went from {before * 1000:,.0f} to {after * 1000:,.0f} ms"
            (verdict.failures if after > 2 * before + margin_s else verdict.figures).append(line)


def _judge_processor_time(quarters: list[list[Sample]], verdict: Verdict) -> None:
    """Compare the last quarter with the second. This reveals a rising cost even on a busy machine."""
    totals = [0.0, 0.0]
    for pid, name in _long_lived(quarters[1:]).items():
        before, after = cores = [_cores(pid, quarters[each]) for each in (1, 3)]
        totals = [sum(each) for each in zip(totals, cores, strict=True)]
        line = f"{name}: went from {before:.1%} to {after:.1%} of a core"
        if after > 1.5 * before + 0.02:
            verdict.failures.append(line)
        elif after >= 0.02:
            verdict.figures.append(line)
    verdict.figures.append(
        f"all long-lived processes: went from {totals[0]:.0%} to {totals[1]:.0%} of a core"
    )


def _cores(pid: int, quarter: list[Sample]) -> float:
    first, last = (next(p.cpu_s for p in quarter[each].processes if p.pid == pid) for each in (0, -1))
    return (last - first) / (quarter[-1].seconds - quarter[0].seconds)


def _judge_sizes(quarters: list[list[Sample]], verdict: Verdict) -> None:
    def floors(read: Callable[[Sample], float]) -> list[float]:
        return [sorted(map(read, quarter))[len(quarter) // 10] for quarter in quarters]

    def rise(read: Callable[[Sample], float]) -> float:
        return floors(read)[-1] - floors(read)[0]

    level = 0
    for name, read, least_tolerance in _sizes(quarters):
        second, third, last = floors(read)
        # The floor of a size that jumps about is itself uncertain, by up to a typical jump.
        tolerance = least_tolerance + median(abs(read(b) - read(a)) for a, b in pairwise(quarters[0]))
        growth, allowed = last - second, 0.0
        if growth <= tolerance or last - third <= tolerance / 4:
            level += 1
            continue
        show = _show_bytes if name.endswith(("memory", "size")) else _show_number
        line = f"{name} grew from {show(second)} to {show(last)}"
        line += f", by {show(growth * 3600 / rise(lambda sample: sample.seconds))} an hour"
        for pattern, amount, per in ALLOWANCES:
            if fnmatchcase(name, pattern) and (units := rise(lambda s, per=per: s.counts.get(per, 0))):
                allowed += amount * units
                line += f" or {show(growth / units)} per {per.removesuffix('s')} ({show(amount)} allowed)"
        (verdict.failures if growth > tolerance + allowed else verdict.figures).append(line)
    verdict.figures.append(f"{level} sizes have levelled off")


def _sizes(quarters: list[list[Sample]]) -> Iterator[Size]:
    """Yield the sizes of each long-lived process, of all other processes together, and of Ray's folder."""

    def total(measure: str, pids: set[int], sample: Sample) -> float:
        chosen = [each for each in sample.processes if each.pid in pids]
        attribute = measure.removeprefix("open ")
        return len(chosen) if measure == "count" else sum(getattr(each, attribute) for each in chosen)

    def in_folder(kind: str, attribute: str, sample: Sample) -> float:
        return getattr(sample.ray_folder.get(kind, Files(0, 0)), attribute)

    samples, long_lived = [sample for quarter in quarters for sample in quarter], _long_lived(quarters)
    for pid, name in long_lived.items():
        for measure in ("memory", "threads", "open files"):
            yield Size(f"{name}: {measure}", partial(total, measure, {pid}), TOLERANCES[measure])
    others = {each.pid for sample in samples for each in sample.processes} - long_lived.keys()
    for measure, tolerance in SHORT_LIVED_TOLERANCES.items():
        yield Size(f"{SHORT_LIVED}: {measure}", partial(total, measure, others), tolerance)
    for kind in sorted({kind for sample in samples for kind in sample.ray_folder}):
        yield Size(f"{kind}: files", partial(in_folder, kind, "count"), TOLERANCES["files"])
        yield Size(f"{kind}: size", partial(in_folder, kind, "size"), TOLERANCES["size"])


def _long_lived(quarters: Sequence[list[Sample]]) -> dict[int, str]:
    """Return the id and the latest name of each process that is in every sample."""
    samples = [sample for quarter in quarters for sample in quarter]
    seen = Counter(each.pid for sample in samples for each in sample.processes)
    return {p.pid: f"{p.name} ({p.pid})" for p in samples[-1].processes if seen[p.pid] == len(samples)}


def _show_bytes(size: float) -> str:
    return f"{size / MIB:,.1f} MiB" if size >= MIB else f"{size / KIB:,.1f} KiB"


def _show_number(number: float) -> str:
    return f"{number:,.1f}".removesuffix(".0")
