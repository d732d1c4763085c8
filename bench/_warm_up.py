"""Warms up Kafka's JVMs before they are measured.

On two cores, the just-in-time (JIT) compilers of three brokers need over two minutes to optimise the code
that writes a record, and take a third of the machine meanwhile. Kafka's speed has long plateaus during that
time, so a steady speed does not show that it is warm. The warm-up therefore watches the processor time of the
compilers' threads.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from _report import console
from _single_records import PARTITIONS, Connect, connected, kafka_port, send_for
from _workloads import scratch_topic
from contenders.base import stat_seconds
from contenders.on_kafka import Kafka, KafkaBrokers
from contenders.on_nats import run

IDLE_CORES: Final = 0.1
"""The compilers count as idle if all of them together use fewer cores than this."""
IDLE_S: Final = 15.0
"""How long the compilers have to stay idle under a load."""
_STEP_S: Final = 5.0


def add_warm_up_option(parser: argparse.ArgumentParser) -> None:
    """Add the option ``--warm-up``, whose value is the ``limit_s`` of :func:`warm_up`."""
    parser.add_argument(
        "--warm-up", type=float, default=400.0, help="most seconds for a stage of Kafka's warm-up; 0 skips it"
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
    compiled_s = partial(compiler_seconds, brokers.pids())
    with scratch_topic(Kafka(brokers), PARTITIONS) as topic:
        connect = kafka_port(brokers.servers, topic)
        repeat_until_compiled(lambda: run(_send_single_records(connect)), compiled_s, limit_s)
    repeat_until_compiled(workload, compiled_s, limit_s)


async def _send_single_records(connect: Connect) -> None:
    async with connected(connect) as senders:
        await send_for(senders, _STEP_S, None)


def repeat_until_compiled(
    step: Callable[[], object], compiled_s: Callable[[], float], limit_s: float
) -> None:
    """Repeat ``step`` until the compilers, whose processor time ``compiled_s`` returns, have stayed idle."""
    began = time.perf_counter()
    samples = [(began, compiled_s())]
    while True:
        step()
        now, used = time.perf_counter(), compiled_s()
        earlier = [(at, then) for at, then in samples if now - at >= IDLE_S]
        samples.append((now, used))
        if not earlier:
            continue
        at, then = earlier[-1]
        cores = (used - then) / (now - at)
        if cores < IDLE_CORES:
            console.print(f"Kafka's compilers use {cores:.2f} cores after a warm-up of {now - began:.0f} s")
            return
        if now - began >= limit_s:
            raise TimeoutError(
                f"Kafka's compilers still use {cores:.2f} cores after {now - began:.0f} s, expected less "
                f"than {IDLE_CORES}; raise --warm-up"
            )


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
