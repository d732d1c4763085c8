"""Compares one worker of ``log.mirror`` with MirrorMaker 2. Both copy from Apache Kafka to raftlog.

Each copier is one process. In every round, it is suspended while Kafka receives a backlog, and is then timed
until it has copied that backlog. The first rounds are not counted, so that the JVM can compile its code.
In the counted rounds, the copiers take turns.
"""

from __future__ import annotations

import pickle
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec
from _ray import new_topic, own_cluster, wait_until
from _records import orders
from _report import arguments, show, spread, write
from _rounds import Metrics, alternate
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from contenders.base import cpu_seconds, free_ports
from contenders.on_kafka import BULK

from raftlog import Log
from tests.kafka.kafka_programs import Programs, kafka_settings, running
from tests.kafka.other_languages import build

PARTITIONS: Final = 4
TIMEOUT_S: Final = 60.0
_DISTINCT_RECORDS: Final = 20_000
_PROGRAM: Final = """
import pathlib, pickle, sys
log = pickle.loads(pathlib.Path(sys.argv[1]).read_bytes())
log.mirror(sys.argv[3], {"bootstrap.servers": sys.argv[2]}).wait()
"""
_MIRROR_MAKER: Final = {
    "clusters": "kafka, raftlog",
    "kafka->raftlog.enabled": "true",
    "kafka->raftlog.topics": "mirrormaker",
    "replication.policy.class": "org.apache.kafka.connect.mirror.IdentityReplicationPolicy",
    "kafka.consumer.isolation.level": "read_committed",
    "plugin.discovery": "service_load",
    "offset-syncs.topic.replication.factor": 1,
    # By default, MirrorMaker sends uncompressed batches of 16 KB. These settings match those of log.mirror.
    "raftlog.producer.compression.type": "lz4",
    "raftlog.producer.batch.size": 1_000_000,
    "raftlog.producer.linger.ms": 50,
    **{
        f"{feature}.enabled": "false"
        for feature in ("emit.heartbeats", "emit.checkpoints", "sync.topic.acls", "sync.topic.configs")
    },
}


class Backlog:
    """A topic in Kafka, and the topic of the same name in raftlog."""

    def __init__(self, log: Log, kafka: str, topic: str) -> None:
        self._log, self._topic = log, new_topic(log, topic, PARTITIONS)
        settings = {"bootstrap.servers": kafka, "log_level": 0}
        with AdminClient(settings) as admin:
            admin.create_topics([NewTopic(topic, PARTITIONS)])[topic].result(TIMEOUT_S)
        self._producer = Producer(BULK | settings | {"compression.type": "lz4"})
        self._records = orders(_DISTINCT_RECORDS)
        self._written = 0
        self._wanted_end = 0

    def _end(self) -> int:
        return sum(each.committed for each in self._log.describe_topic(self._topic).partitions)

    def add(self, count: int) -> None:
        """Write records to Kafka."""
        self._wanted_end, self._written = self._end() + count, self._written + count
        for start in range(0, count, _DISTINCT_RECORDS):
            for key, value in zip(self._records.keys[: count - start], self._records.values, strict=False):
                self._producer.produce(self._topic, value, key)
            self._producer.flush()

    def wait(self) -> None:
        """Wait until raftlog has the latest records."""
        wait_until(lambda: self._end() >= self._wanted_end, "the backlog is copied", TIMEOUT_S, step=0.05)

    def check(self) -> None:
        """Raise unless raftlog has exactly as many committed records as Kafka."""
        count = 0
        with self._log.consumer(self._topic) as consumer:
            while records := consumer.poll(2, 50_000):
                count += len(records)
        if count != self._written:
            raise RuntimeError(f"{self._topic} has {count} records, expected {self._written}")


def measure(process: subprocess.Popen[bytes], backlog: Backlog, records: int) -> Metrics:
    """Let a copier work off one backlog, and return its figures."""
    time.sleep(0.3)  # The last transaction must commit before the process is suspended.
    process.send_signal(signal.SIGSTOP)
    backlog.add(records)
    began, cpu_s = time.perf_counter(), cpu_seconds([process.pid])
    process.send_signal(signal.SIGCONT)
    backlog.wait()
    per_s, cpu_s = records / (time.perf_counter() - began), cpu_seconds([process.pid]) - cpu_s
    peak_kib = Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split()[0]
    return {"per_s": per_s, "per_cpu_s": records / cpu_s, "memory_mb": int(peak_kib) * 1024 / 1e6}


@contextmanager
def copier(
    command: list[Any], output: Path, backlog: Backlog, records: int, warm_ups: int
) -> Iterator[Callable[[], Metrics]]:
    """Start a copier, and yield a function that measures one round. Check the copy at the end."""
    with running(command, output) as process:
        try:
            backlog.add(1000)
            backlog.wait()
            rates = [measure(process, backlog, records)["per_cpu_s"] for _ in range(warm_ups)]
            print(f"{output.stem}, records per processor second while warming up:", *map(round, rates))
            yield partial(measure, process, backlog, records)
        except TimeoutError as error:
            error.add_note(output.read_text()[-2000:])
            raise
        backlog.check()


def main() -> None:
    """Measure and report."""
    parser = arguments(__doc__)
    parser.add_argument("--records", type=int, default=500_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--warm-ups", type=int, default=16, help="uncounted rounds of MirrorMaker")
    options = parser.parse_args()
    jars = build("kafka_programs")[0] / "jars"
    with tempfile.TemporaryDirectory(prefix="raftlog-bench-") as name:
        programs, settings = Programs(folder := Path(name)), kafka_settings(folder)
        file, kafka = programs.write("kafka", settings), settings["advertised.listeners"].partition("://")[2]
        with programs.start("kafka.tools.StorageTool", "format", "-t", "A" * 22, "-c", file) as formatting:
            formatting.wait()
        with programs.start("kafka.Kafka", file), own_cluster(kafka_port=free_ports(1)[0]) as log:
            # A pickle of a Log that was found through Ray lacks the secret. The copier cannot get that from
            # Ray, whose import would count towards its memory, so it connects directly.
            direct = Log(msgspec.structs.replace(log.bootstrap, transport=None))
            (handle := folder / "log.pickle").write_bytes(pickle.dumps(direct))
            servers = {"kafka.bootstrap.servers": kafka, "raftlog.bootstrap.servers": log.kafka_servers}
            # The heap is that of Kafka's script connect-mirror-maker.sh.
            java = [
                "java",
                "-Xms256M",
                "-Xmx2G",
                "-cp",
                f"{jars}/*",
                "org.apache.kafka.connect.mirror.MirrorMaker",
            ]
            ours = [sys.executable, "-c", _PROGRAM, handle, kafka, "mirror"]
            theirs = [*java, programs.write("mm2", _MIRROR_MAKER | servers)]
            with ExitStack() as stack:
                rounds = {
                    topic: stack.enter_context(
                        copier(
                            command,
                            folder / f"{topic}.txt",
                            Backlog(log, kafka, topic),
                            options.records,
                            warm_ups,
                        )
                    )
                    for topic, command, warm_ups in (
                        ("mirrormaker", theirs, options.warm_ups),
                        ("mirror", ours, 1),
                    )
                }
                copiers = alternate("copying", rounds, options.rounds)
    rows = [
        [name, *(f"{spread(it)['median']:,.0f}" for it in each.values())] for name, each in copiers.items()
    ]
    show("Copying from Kafka", ["copier", "records/s", "records/processor s", "peak MB"], rows)
    version = next(jars.glob("kafka_*.jar")).stem.rpartition("-")[2]
    write(options.json, {"copiers": copiers, "kafka_version": version})


if __name__ == "__main__":
    main()
