"""Compares raftlog with Apache Kafka across a network with 1 ms of round-trip delay. It needs root.

The client and each of the three brokers of a system are in separate network namespaces, and every packet
between them is delayed (see ``_delayed_network.py``). Both systems sync before they acknowledge. raftlog's
brokers run as plain processes, because records do not pass through Ray.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

from _delayed_network import delayed_network, round_trips
from _fleet import Fleet
from _ray import BROKERS, wait_until
from _report import arguments, console, percentile, write
from _warm_up import add_warm_up_option, warm_up
from _workloads import LOADS, compare_latency, compare_throughput, latency, throughput
from contenders.base import running
from contenders.on_kafka import SYNCED, Kafka, KafkaBrokers, jars
from contenders.on_raftlog import KafkaOnRaftlog, Raftlog

from raftlog import Log

ROUND_TRIP_S: Final = 0.001
MEASURED_LOADS: Final = ("send-100", "batch-1000", "consume")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    """Build the network, start both systems in it, and measure them."""
    with ExitStack() as stack:
        hosts = stack.enter_context(delayed_network(ROUND_TRIP_S))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="raftlog-bench-")))
        log = stack.enter_context(Log(stack.enter_context(Fleet(folder, hosts)).bootstrap))
        wait_until(lambda: len(log.describe_cluster().brokers) == BROKERS, "all brokers are registered")
        kafka = stack.enter_context(running(KafkaBrokers(hosts)))
        clients = {"raftlog-kafka": KafkaOnRaftlog(log), "kafka-synced": Kafka(kafka, SYNCED)}
        warm_up(kafka, partial(latency, clients["kafka-synced"], 3 * options.calls), options.warm_up)
        with round_trips(hosts[0]) as times:
            latencies = compare_latency({"raftlog": Raftlog(log), **clients}, options.calls, options.rounds)
            for client in clients.values():
                throughput(client, LOADS["consume"]._replace(partitions=3), 2 * options.seconds)
            loads = {
                name: compare_throughput(clients, name, options.seconds, options.rounds)
                for name in MEASURED_LOADS
            }
    round_trip = {f"p{each}_ms": percentile(times, each) * 1e3 for each in (50, 99)}
    console.print("round trip:", ", ".join(f"{name} {value:.2f}" for name, value in round_trip.items()))
    return {"round_trip": round_trip, "latency": latencies, "loads": loads}


def main() -> None:
    """Move to a new network namespace, so that the machine's own network is not changed, and measure."""
    parser = arguments(__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--calls", type=int, default=200, help="records in each measurement of latency")
    parser.add_argument(
        "--seconds", type=float, default=0.8, help="of sending in each measurement of throughput"
    )
    add_warm_up_option(parser)
    parser.add_argument("--isolated", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("this benchmark creates network namespaces, so it must run as root")
    if not options.isolated:
        jars()  # Maven could not fetch them from inside the namespace
        os.execvp("unshare", ["unshare", "--net", sys.executable, *sys.argv, "--isolated"])
    write(options.json, measure(options))


if __name__ == "__main__":
    main()
