"""Runs the README's pipeline in Bytewax, for ``peers.py``.

    python bytewax_job.py SETTINGS

``SETTINGS`` is a JSON object with the arguments of :func:`run`. The program prints its costs as JSON.

Bytewax has no wheels for versions of Python after 3.12, so this program runs in an environment of its own. It
must keep to the syntax of Python 3.12, and cannot import raftlog or the other files of the benchmarks.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import bytewax.operators as op
import orjson
from bytewax.connectors.kafka import KafkaSink, KafkaSinkMessage, KafkaSource
from bytewax.dataflow import Dataflow
from bytewax.operators import windowing
from bytewax.recovery import RecoveryConfig, init_db_dir
from bytewax.testing import run_main


def clocks() -> dict[str, float]:
    """Return this process's processor time, the time, and the processor time of the broker in its parent."""
    fields = Path(f"/proc/{os.getppid()}/stat").read_text().rpartition(")")[2].split()
    broker_cpu_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return {"cpu_s": time.process_time(), "wall_s": time.perf_counter(), "broker_cpu_s": broker_cpu_s}


def run(
    *, servers: str, source: str, sink: str, window_ms: int, lateness_ms: int, epoch_s: float, recovers: bool
) -> dict[str, float]:
    """Run the job, and return by how much each of the :func:`clocks` has advanced since the first record."""
    began: dict[str, float] = {}

    def parse(message: Any) -> tuple[str, tuple[datetime, int]]:
        if not began:
            began.update(clocks())
        click = orjson.loads(message.value)
        return click["page"], (datetime.fromtimestamp(message.timestamp[1] / 1000, UTC), click["user"])

    def add(totals: list[Any], click: tuple[datetime, int]) -> list[Any]:
        totals[0] += 1
        totals[1].add(click[1])
        return totals

    def result(closed: tuple[str, tuple[int, list[Any]]]) -> Any:
        page, (number, (seen, users)) = closed
        value = {"end": (number + 1) * window_ms, "value": {"clicks": seen, "users": len(users)}}
        return KafkaSinkMessage(page, orjson.dumps(value))

    flow = Dataflow("clicks")
    messages = op.input("in", flow, KafkaSource([servers], [source], tail=False, batch_size=10_000))
    # The clicks are a day old. By default, Bytewax would find every window overdue by the system's clock, and
    # keep waking its key in vain.
    clock = windowing.EventClock(
        lambda click: click[0], timedelta(milliseconds=lateness_ms), to_system_utc=lambda _: None
    )
    minutes = windowing.TumblingWindower(timedelta(milliseconds=window_ms), datetime.fromtimestamp(0, UTC))
    totals = windowing.fold_window(
        "totals",
        op.map("parse", messages, parse),
        clock,
        minutes,
        lambda: [0, set()],
        add,
        lambda first, second: [first[0] + second[0], first[1] | second[1]],
        ordered=False,
    )
    op.output("out", op.map("result", totals.down, result), KafkaSink([servers], sink))
    with tempfile.TemporaryDirectory() as folder:
        init_db_dir(Path(folder), 1)
        recovery = RecoveryConfig(Path(folder)) if recovers else None
        run_main(flow, epoch_interval=timedelta(seconds=epoch_s), recovery_config=recovery)
    return {name: now - began[name] for name, now in clocks().items()}


if __name__ == "__main__":
    print(json.dumps(run(**json.loads(sys.argv[1]))))
