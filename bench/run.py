"""Measures every published figure, and rewrites the pages and charts that show them.

    python bench/run.py                   # all parts
    python bench/run.py latency process   # only these parts; the other results are kept
    python bench/run.py --quick           # only check that every part works, and publish nothing
    python bench/run.py --draft           # measure, but write the results and pages to build/bench
    python bench/run.py --pages           # only rewrite the pages from the stored results

Each part is a script in this folder, and runs in a process of its own. Its figures and conditions are stored
in results/PART.json as soon as it ends. If a part fails, its earlier result stays, and the next part runs.
"""

from __future__ import annotations

import argparse
import json
import os
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import page
from _conditions import ROOT, conditions
from _report import console, write
from contenders.base import running
from contenders.on_kafka import SHARED, KafkaBrokers, SharedBrokers

STOP_TIMEOUT_S: Final = 10.0
QUIX: Final = str(Path(sys.prefix) / "quix")
"""Where `make bench` installs Quix Streams, which needs an older confluent-kafka than the other parts."""
_KAFKA: Final = ("Kafka", "Java", "confluent-kafka")
_WARM_LIMIT_S: Final = 1500
"""The time limit of a part that warms up Kafka."""


class Part(NamedTuple):
    """One benchmark.

    Args:
        command: A script in this folder, and the arguments with which its figures are published.
        quick: Further arguments that make it as short as possible.
        uses: The packages and servers whose versions are stored with its result.
        limit_s: The time after which it counts as failed.
        libraries: Folders that precede the environment's own packages.
        shares_kafka: Whether it uses the same Kafka brokers as the part before, which are warm already.
    """

    command: str
    quick: str
    uses: tuple[str, ...] = ()
    limit_s: float = 900
    libraries: tuple[str, ...] = ()
    shares_kafka: bool = False


# Of the parts that share Kafka, `producers` is first, and those with transactions are last. Consumers and
# transactions leave internal topics with 50 partitions each, which could add to Kafka's cost of replicating a
# small write.
PARTS: Final = {
    "producers": Part(
        "producers.py",
        "--rounds 1 --seconds 0.2 --warm-up 0",
        ("ray", "NATS", "nats-py", *_KAFKA),
        _WARM_LIMIT_S,
        shares_kafka=True,
    ),
    "latency": Part(
        "latency.py",
        "--rounds 1 --calls 20 --warm-up 0",
        ("ray", "NATS", "nats-py", *_KAFKA),
        _WARM_LIMIT_S,
        shares_kafka=True,
    ),
    "kafka": Part(
        "kafka_clients.py",
        "--rounds 1 --seconds 0.02 --warm-up 0",
        ("ray", *_KAFKA),
        _WARM_LIMIT_S,
        shares_kafka=True,
    ),
    "catch-up": Part(
        "catch_up.py",
        "--rounds 1 --consumers 4 --batches 600 --warm-up 0",
        ("ray", *_KAFKA),
        _WARM_LIMIT_S,
        shares_kafka=True,
    ),
    "commits": Part(
        "commits.py",
        "--rounds 1 --transactions 10 --warm-up 0",
        ("ray", *_KAFKA),
        _WARM_LIMIT_S,
        shares_kafka=True,
    ),
    "process": Part(
        "process.py",
        "--rounds 1 --records 10000 --warm-up 0",
        ("ray", *_KAFKA),
        _WARM_LIMIT_S,
        shares_kafka=True,
    ),
    "throughput": Part("throughput.py", "--rounds 1 --seconds 0.1", ("ray",)),
    "clients": Part("clients.py", "--rounds 1 --records 2000", ("confluent-kafka",)),
    "failover": Part("failover.py", "--rounds 1", ("ray",)),
    "network": Part("network.py", "--rounds 1 --calls 20 --seconds 0.02 --warm-up 0", _KAFKA, _WARM_LIMIT_S),
    "models": Part("models.py", "--scale 0.125", ("ray", "onnxruntime")),
    # With fewer records, Flink would finish before its first checkpoint.
    "jobs": Part("operators.py targets", "--rounds 1 --records 20000 --warm-ups 0", ("Java",), limit_s=3600),
    "pipeline": Part(
        "pipeline.py",
        "--rounds 1 --records 20000 --warm-ups 0 --windows 1",
        ("Java",),
    ),
    "peers": Part("peers.py", "--rounds 1 --records 10000", ("quixstreams", "bytewax"), libraries=(QUIX,)),
    "operators": Part("operators.py kinds --rounds 1", "--records 2000 --seconds 0.5", limit_s=1800),
    "million-keys": Part("operators.py million-keys --rounds 1", "--records 5000"),
    "paths": Part("paths.py --rounds 1", "--scale 0.05", ("ray",), limit_s=3600),
    "live": Part("live.py", "--rounds 1 --records 8000 --seconds 1 --pipelines 1", ("ray",)),
    "state": Part(
        "state.py --rounds 3 --records 100000",
        "--rounds 1 --records 8000 --load-keys 40000",
        ("quixstreams",),
        libraries=(QUIX,),
    ),
    "mirror": Part(
        "mirror.py", "--rounds 1 --records 20000 --warm-ups 0", ("ray", "Java", "confluent-kafka")
    ),
    "once": Part("once.py", "--ids 1000 --calls 10", ("ray",)),
    "scrub": Part("scrub.py", "--rounds 1", ("ray",)),
    "sizing": Part("sizing.py", "--seconds 0.5", ("ray",)),
    "queues": Part(
        "queues.py --tasks 40000 --waits 300 --only raftlog --only 'nats, synced' "
        "--only 'celery, redis synced'",
        "--tasks 4000 --waits 10 --workers 2 --rounds 1",
        ("ray", "NATS", "nats-py", "celery", "Redis"),
    ),
    "ray-data": Part("data.py", "--rounds 1 --records 8000", ("ray", *_KAFKA)),
    "columns": Part("columns.py", "--rounds 1 --rows 1000", ("pyarrow",)),
    "table": Part("table.py", "--keys 10000"),
    "partitions": Part("partitions.py", "10 100 --idle 0.5"),
}


def run_part(part: Part, *, is_quick: bool, variables: Mapping[str, str]) -> dict[str, Any]:
    """Run a part's script with further environment variables, and return its result. Raise if it fails."""
    found = conditions(part.uses, part.libraries)
    command = f"{part.command} {part.quick}" if is_quick else part.command
    began = time.monotonic()
    figures = run_script(part, command, variables)
    return {"command": command, "conditions": found, "figures": figures, "seconds": time.monotonic() - began}


def run_script(part: Part, command: str, variables: Mapping[str, str]) -> Any:
    """Run a script with the working tree's package ``raftlog``, and return its figures."""
    script, *options = shlex.split(command)
    # The folder takes all that the script leaves if it is killed. Ray's sockets need its name to be short.
    with tempfile.TemporaryDirectory(prefix="bench", ignore_cleanup_errors=True) as folder:
        output = Path(folder) / "figures.json"
        environment = os.environ | {
            **variables,
            "TMPDIR": folder,
            "PYTHONPATH": os.pathsep.join([str(ROOT), *part.libraries]),
        }
        process = subprocess.Popen(
            [sys.executable, Path(__file__).resolve().parent / script, *options, "--json", output],
            cwd=ROOT,  # Ray's workers import from the driver's working directory first.
            env=environment,
            start_new_session=True,
        )
        try:
            if status := process.wait(part.limit_s):
                raise RuntimeError(f"{script} exited with status {status}")
        finally:
            stop(process)
        return json.loads(output.read_text())


def stop(process: subprocess.Popen[bytes]) -> None:
    """End a script and what is left of its process group, so that nothing disturbs the next part."""
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(STOP_TIMEOUT_S)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def run_parts(parts: Mapping[str, Part], root: Path, *, is_quick: bool) -> list[str]:
    """Run the parts, publish each result in the tree at ``root``, and return those that failed."""
    failed: list[str] = []
    variables: dict[str, str] = {}
    with ExitStack() as kafka:
        for name, part in parts.items():
            console.rule(name)
            if not part.shares_kafka:
                kafka.close()
                variables.clear()
            try:
                if part.shares_kafka and not variables:
                    variables[SHARED] = SharedBrokers.describe(kafka.enter_context(running(KafkaBrokers())))
                result = run_part(part, is_quick=is_quick, variables=variables)
                page.render(page.read_results(root) | {name: result})  # rejects a result that lacks a figure
                write(root / page.RESULTS / f"{name}.json", result)
                page.publish(root)
            except Exception as error:  # noqa: BLE001 (it is reported, and the other parts still run)
                console.print(f"{name} failed: {type(error).__name__}: {error}", markup=False)
                failed.append(name)
            else:
                console.print(f"{name} took {result['seconds']:.0f} s")
    return failed


def main() -> int:
    """Run the chosen parts. Return 1 if any of them failed."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"any of {', '.join(PARTS)}")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--quick", action="store_true", help="run tiny workloads, and write to build/bench")
    mode.add_argument("--draft", action="store_true", help="run the full workloads, but write to build/bench")
    mode.add_argument("--pages", action="store_true", help="measure nothing")
    options = parser.parse_args()
    if unknown := [name for name in options.parts if name not in PARTS]:
        parser.error(f"expected any of {', '.join(PARTS)}, got {', '.join(unknown)}")
    if options.pages:
        page.publish(ROOT)
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the running part is stopped too
    root = ROOT
    if options.quick or options.draft:
        root = ROOT / "build" / "bench" / ("quick" if options.quick else "draft")
    chosen = {name: part for name, part in PARTS.items() if name in (options.parts or PARTS)}
    failed = run_parts(chosen, root, is_quick=options.quick)
    console.rule()
    console.print(f"Failed parts: {' '.join(failed)}" if failed else f"Wrote {root / page.MANUAL}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
