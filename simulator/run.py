"""Run one seed and judge how it ended; shrink a failing run to the faults that it needs."""

import signal
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum
from typing import Final

from simulator.checks.history import Outcome
from simulator.checks.observed_state import Violation, render
from simulator.environment.loop import START_TIME, SimulationError, UnhandledError
from simulator.swarm import Profile
from simulator.workloads.workload import Workload
from simulator.year.run import Year

SHRINK_RUNS_MAX: Final = 40
CPU_SECONDS_MAX: Final = 120.0
"""The CPU time limit, which ends a run that loops forever within a single callback. A run normally takes 2 to
20 seconds for every 15 brokers."""
LONG_RUN_CPU_FACTOR: Final = 4
"""Runs with a total loss get this multiple of the limit. Their clients commit transactions without a pause,
so a cluster with fast disks does much more work in the same virtual time. Runs with processors get it too,
because they may take six virtual minutes to drain.
"""


class CpuTimeExceeded(KeyboardInterrupt):
    """A run exceeded its CPU time limit. The code under test cannot catch this with ``except Exception``."""


@contextmanager
def cpu_limit(cpu_seconds: float) -> Iterator[None]:
    """Raise CpuTimeExceeded if the block uses more than ``cpu_seconds`` of CPU time. This works only in the
    main thread."""

    def over(_signal: int, _frame: object) -> None:
        raise CpuTimeExceeded(f"the run did not end within {cpu_seconds:g} s of CPU time")

    before = signal.signal(signal.SIGVTALRM, over)
    # The timer repeats every second, because C code may swallow the exception.
    signal.setitimer(signal.ITIMER_VIRTUAL, cpu_seconds, 1.0)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0.0)
        signal.signal(signal.SIGVTALRM, before)


class Verdict(Enum):
    """How a run ended."""

    GOOD = "good"
    CRASH = "crash"
    """The run raised an unexpected error."""
    LIVENESS = "liveness"
    """The cluster made no progress, or the run did not end."""
    CORRECTNESS = "correctness"
    """A guarantee or an invariant is broken."""


@dataclass
class Result:
    """The result of one run."""

    profile: Profile
    verdict: Verdict = Verdict.GOOD
    text: str = ""
    """A one-line description of the failure."""
    faults: Counter[str] = field(default_factory=Counter)
    counts: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0
    """The duration of the run in virtual time."""
    cpu_seconds: float = 0.0
    steps: int = 0
    trace: int = 0
    lag_seconds: float = 0.0
    fault_log: list[str] = field(default_factory=list)
    events: str = ""
    """The readable trace of the last events."""
    stack: str = ""

    @property
    def kind(self) -> tuple[Verdict, str]:
        """The verdict and the prefix of the message. Shrinking treats failures of one kind as the same
        bug."""
        return self.verdict, self.text.split(":")[0]


def run_once(profile: Profile) -> Result:
    """Run a profile and judge how it ends."""
    if profile.year is not None:
        return run_year(profile)
    result = Result(profile)
    begin = time.process_time()
    workload = Workload(profile)
    is_long = profile.total_loss or profile.processors is not None
    factor = max(LONG_RUN_CPU_FACTOR if is_long else 1, profile.brokers // 15)
    _run_and_judge(result, workload.run, CPU_SECONDS_MAX * factor)
    cluster = workload.cluster
    for broker_id in sorted(cluster.brokers):
        cluster.invariants.ended(broker_id)
    result.faults = workload.nemesis.fault_counts
    result.fault_log = workload.nemesis.fault_log
    result.counts = cluster.invariants.counts
    if workload.pipeline is not None:
        result.counts += workload.pipeline.counts
    if workload.kafka is not None:
        result.counts += workload.kafka.counts
    if workload.compacted is not None:
        result.counts += workload.compacted.counts
    if workload.queue is not None:
        result.counts += workload.queue.counts
    if workload.processors is not None:
        result.counts += workload.processors.counts
    if workload.life is not None:
        result.faults += workload.life.steps
        result.fault_log = [*workload.life.site.log, *result.fault_log]
        result.counts += workload.life.counts
    for outcome in Outcome:
        result.counts[f"sends {outcome.value}"] += workload.history.count(outcome)
    result.counts["records polled"] += sum(len(row) for row in workload.history.polls.values())
    result.lag_seconds = workload.history.lag_seconds
    result.seconds = cluster.loop.time() - START_TIME
    result.steps, result.trace = cluster.loop.steps, cluster.loop.trace
    result.events = render(workload.shown.invariants.events, max(workload.shown.disks) + 1)
    workload.close()
    result.cpu_seconds = time.process_time() - begin
    return result


def run_year(profile: Profile, on_month: Callable[[Year], None] = lambda year: None) -> Result:
    """Run the simulated year of a profile and judge how it ends. ``on_month`` is called after each month."""
    assert profile.year is not None
    result = Result(profile)
    begin = time.process_time()
    year = Year(profile.seed, profile.year, on_month)
    # The visits after the last month cost about as much as one more month.
    _run_and_judge(result, year.run, CPU_SECONDS_MAX * (profile.year.months + 1))
    cluster = year.site.cluster
    if result.verdict is not Verdict.GOOD:
        result.text += f" (on day {year.site.day})"
    result.faults, result.fault_log, result.counts = year.incidents, year.site.log, year.counts
    result.seconds = cluster.loop.time() - START_TIME
    result.steps, result.trace = cluster.loop.steps, cluster.loop.trace
    result.events = render(cluster.invariants.events, len(cluster.disks))
    cluster.close()
    result.cpu_seconds = time.process_time() - begin
    return result


def _run_and_judge(result: Result, run: Callable[[], object], cpu_seconds: float) -> None:
    try:
        with cpu_limit(cpu_seconds):
            run()
    except Violation as error:
        _judge(result, Verdict.CORRECTNESS, error)
    except UnhandledError as error:
        _judge(result, Verdict.CRASH, error)
    except (SimulationError, CpuTimeExceeded) as error:
        _judge(result, Verdict.LIVENESS, error)
    except Exception as error:  # noqa: BLE001 - any error from the code under test is a finding
        _judge(result, Verdict.CRASH, error)


def _judge(result: Result, verdict: Verdict, error: BaseException) -> None:
    result.verdict = verdict
    text = str(error)
    result.text = text if isinstance(error, Violation) else f"{type(error).__name__}: {text}"
    result.stack = "".join(traceback.format_exception(error))


def shrink(failed: Result, runs_max: int = SHRINK_RUNS_MAX) -> Result:
    """Remove faults for as long as the run still fails in the same way. Try half of the faults first, then
    smaller and smaller groups."""
    best = failed
    kept = [number for number in failed.profile.numbers if number not in failed.profile.skip]
    runs, size = 0, max(1, len(kept) // 2)
    while kept and runs < runs_max:
        smaller = False
        for at in range(0, len(kept), size):
            runs += 1
            result = run_once(best.profile.without(frozenset(kept[at : at + size])))
            if result.kind == failed.kind:
                best, smaller = result, True
                kept = [number for number in kept if number not in result.profile.skip]
                break
            if runs >= runs_max:
                break
        if not smaller:
            if size == 1:
                break
            size //= 2
    return best
