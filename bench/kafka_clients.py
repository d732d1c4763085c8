"""Compares the throughput of confluent-kafka on raftlog and on Apache Kafka, with the same client settings.

Both systems run at the same time with three brokers each, and are measured alternately. Each load runs with
a sync before the acknowledgement, and without one. One load also runs on raftlog with TLS.
"""

from __future__ import annotations

import tempfile
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from typing import Final

from _ray import own_cluster
from _report import arguments, write
from _warm_up import add_warm_up_option, warm_up
from _workloads import LOADS, compare_throughput, throughput
from contenders.base import running
from contenders.on_kafka import SYNCED, Kafka, local_brokers
from contenders.on_raftlog import KafkaOnRaftlog

TLS_LOAD: Final = "batch-1000"


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=0.8, help="of sending in each measurement")
    add_warm_up_option(parser)
    parser.add_argument(
        "--only", nargs="+", default=["*"], metavar="LOAD", help=f"patterns for {', '.join(LOADS)}"
    )
    options = parser.parse_args()
    names = [name for name in LOADS if any(fnmatch(name, pattern) for pattern in options.only)]
    if not names:
        parser.error(f"--only must match one of {', '.join(LOADS)}, got {' '.join(options.only)}")
    with (
        own_cluster(kafka_port=0) as log,
        running(local_brokers()) as kafka,
        tempfile.TemporaryDirectory() as folder,
    ):
        clients = {
            "raftlog-synced": KafkaOnRaftlog(log),
            "kafka-synced": Kafka(kafka, SYNCED),
            "raftlog-unsynced": KafkaOnRaftlog(log, flush="interval"),
            "kafka-unsynced": Kafka(kafka),
        }
        with_tls = clients | {"raftlog-tls": KafkaOnRaftlog(log, tls_folder=Path(folder))}
        # With three partitions, every broker has led one under load before it is measured.
        run_load = partial(
            throughput, load=LOADS["consume"]._replace(partitions=3), seconds=3 * options.seconds
        )
        warm_up(kafka, partial(run_load, clients["kafka-synced"]), options.warm_up)
        run_load(clients["raftlog-synced"])
        results = {
            name: compare_throughput(
                with_tls if name == TLS_LOAD else clients, name, options.seconds, options.rounds
            )
            for name in names
        }
    write(options.json, {"loads": results})


if __name__ == "__main__":
    main()
