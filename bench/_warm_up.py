"""Warms up Kafka's JVMs before they are measured.

On two cores, the just-in-time (JIT) compilers of three brokers need over two minutes to optimise the code
that writes a record, and take a third of the machine meanwhile. Kafka's speed has long plateaus during that
time, so a steady speed does not show that it is warm. The warm-up therefore watches the processor time of the
compilers' threads. If a workload reports Kafka's rate and cost, these must have levelled off as well.
"""

import argparse
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from _report import console
from _rounds import Metrics
from _single_records import PARTITIONS, Connect, connected, kafka_port, send_for
from _workloads import scratch_topic
from contenders.base import stat_seconds
from contenders.on_kafka import Kafka, KafkaBrokers
from contenders.on_nats import run

IDLE_CORES: Final = 0.1
"""The compilers count as idle if all of them together use fewer cores than this."""
IDLE_S: Final = 15.0
"""How long the compilers have to stay idle under a load."""
LEVEL_S: Final = 30.0
"""Kafka's rate and cost in the last period of this length are compared with those in the period before."""
LEVEL_GAIN: Final = 0.03
"""The rate and the cost have levelled off if neither has improved by more than this fraction."""
_STEP_S: Final = 5.0


def add_warm_up_option(parser: argparse.ArgumentParser) -> None:
    """Add the option ``--warm-up``, whose value is the ``limit_s`` of :func:`warm_up`."""
    parser.add_argument(
        "--warm-up", type=float, default=600.0, help="most seconds for a stage of Kafka's warm-up; 0 skips it"
    )


def warm_up(brokers: KafkaBrokers, workload: Callable[[], object], limit_s: float) -> None:
    """Run loads until the JVMs stop compiling: first many single records, and then the given workload.

    A JVM optimises a method after thousands of calls, which a workload with few requests would take hours to
    make.

    Raises:
        TimeoutError: The compilers were still busy after ``limit_s`` seconds of either load.
    """
    if not limit_s:
        return

    def run_workload() -> Metrics:
        workload()
        return {}

    compiled_s = partial(compiler_seconds, brokers.pids())
    with scratch_topic(Kafka(brokers), PARTITIONS) as topic:
        connect = kafka_port(brokers.servers, topic)
        repeat_until_warm(lambda: run(_send_single_records(connect)), compiled_s, limit_s)
    repeat_until_warm(run_workload, compiled_s, limit_s)


async def _send_single_records(connect: Connect) -> Metrics:
    async with connected(connect) as senders:
        await send_for(senders, _STEP_S, None)
    return {}


def repeat_until_warm(
    step: Callable[[], Metrics], compiled_s: Callable[[], float], limit_s: float
) -> list[Metrics]:
    """Repeat ``step`` until the compilers have stayed idle, and its figures have stopped improving.

    Args:
        step: Runs the workload. It may return Kafka's rate as "per_s" and its cost as "cpu_us".
        compiled_s: Returns the processor time of the compilers.

    Returns:
        The figures of each step, with the seconds that had passed ("at_s") and that the compilers had used
        ("compiled_s") at its end.

    Raises:
        TimeoutError: Kafka was not warm after ``limit_s`` seconds.
    """
    began, compiled_before = time.perf_counter(), compiled_s()
    steps: list[Metrics] = []
    while True:
        figures = step()
        at_s = time.perf_counter() - began
        steps.append(figures | {"at_s": at_s, "compiled_s": compiled_s() - compiled_before})
        if not (problem := _sign_of_cold(steps)):
            console.print(f"Kafka is warm after {at_s:.0f} s")
            return steps
        if at_s >= limit_s:
            raise TimeoutError(f"Kafka is not warm after {at_s:.0f} s: {problem}; raise --warm-up")


def _sign_of_cold(steps: Sequence[Metrics]) -> str:
    """Return why Kafka does not count as warm after these steps, or an empty string if it does."""
    last, start = steps[-1], {"at_s": 0.0, "compiled_s": 0.0}
    earlier = [each for each in (start, *steps) if last["at_s"] - each["at_s"] >= IDLE_S]
    if not earlier:
        return f"its compilers must be watched for {IDLE_S:.0f} s"
    cores = (last["compiled_s"] - earlier[-1]["compiled_s"]) / (last["at_s"] - earlier[-1]["at_s"])
    if cores >= IDLE_CORES:
        return f"its compilers still use {cores:.2f} cores, expected less than {IDLE_CORES}"
    if "per_s" not in last:
        return ""
    recent = [each for each in steps if last["at_s"] - each["at_s"] < LEVEL_S]
    before = steps[-2 * len(recent) : -len(recent)]
    if len(before) < len(recent):
        return f"its rate and cost must be watched for {2 * LEVEL_S:.0f} s"
    rate, cost = (
        median(each[name] for each in recent) / median(each[name] for each in before)
        for name in ("per_s", "cpu_us")
    )
    if rate > 1 + LEVEL_GAIN or cost < 1 - LEVEL_GAIN:
        return f"within {LEVEL_S:.0f} s, its rate changed by {rate - 1:+.0%} and its cost by {cost - 1:+.0%}"
    return ""


def compiler_seconds(pids: Iterable[int]) -> float:
    """Return the processor time that the JIT compilers of these JVMs have used.

    Raises:
        RuntimeError: The processes have no compiler threads with the names that HotSpot gives them.
    """
    threads = []
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):  # The thread has ended.
                if (thread / "comm").read_text().startswith(("C1 Compiler", "C2 Compiler")):
                    threads.append(thread)
    if not threads:
        raise RuntimeError("cannot tell whether Kafka is warm: its JVM has no threads named 'C2 Compiler…'")
    return sum(map(stat_seconds, threads))
