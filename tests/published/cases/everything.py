"""A one-hour case that combines all workloads and faults."""

import resource
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import Self

from tests.published.case import case
from tests.published.cases.compaction import COMPACTED, examine_table
from tests.published.cases.damage import start_all
from tests.published.cases.network import Splits
from tests.published.cases.running_damage import is_shared_out
from tests.published.client_process import ClientProcess
from tests.published.cluster import Cluster
from tests.published.damage import damage
from tests.published.host import CLIENTS
from tests.published.waiting import let_pass

GROWTH_MB = 32
"""The limit on a broker's memory growth in the second half of a run, in which no broker is killed. The first
quarter of those samples is ignored, because the broker's cache is still filling.
"""
JUMPS_H = (6, -6, 30, -48)


def memory_mb(process_id: int) -> int:
    """Return a process's resident memory in MB, or 0 if it has just exited."""
    try:
        resident = Path(f"/proc/{process_id}/statm").read_text().split()[1]
    except OSError:
        return 0
    return int(resident) * resource.getpagesize() // 1_000_000


def growth(samples: Sequence[float]) -> float:
    """Return the median of the last quarter of the samples minus that of the second quarter. Medians are used
    because single samples are noisy.
    """
    quarter = len(samples) // 4
    if not quarter:
        return 0.0
    return median(samples[-quarter:]) - median(samples[quarter : 2 * quarter])


class MemoryWatch:
    """Samples the memory usage of the brokers and clients once a minute."""

    def __init__(self, cluster: Cluster) -> None:
        self.samples: dict[int, list[float]] = {broker: [] for broker in cluster.brokers}
        """The memory samples of each broker, in MB."""
        self._cluster = cluster
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._watch, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()

    def _watch(self) -> None:
        while not self._over.wait(60):
            cluster = self._cluster
            brokers = {
                broker: memory_mb(cluster.process_id(broker))
                for broker in cluster.brokers
                if cluster.runs(broker)
            }
            clients = {each.name: memory_mb(each.process.pid) for each in cluster.clients if each.runs}
            cluster.say("MB of brokers:", brokers, "of clients:", clients)
            for broker, size in brokers.items():
                self.samples[broker].append(size)

    def forget(self) -> None:
        """Discard the samples taken so far."""
        for samples in self.samples.values():
            samples.clear()


class Faults:
    """Injects one random fault at a time. Each fault either affects only a minority or is temporary."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._random = cluster.random
        self._splits = Splits(cluster)
        self.may_kill = True
        """If false, no process is killed, so that memory growth can be measured."""

    def draw(self) -> Callable[[], str]:
        splits = [self._splits.leader_sends_nothing, self._splits.leader_hears_nothing, self._splits.bridge]
        faults = [
            *(self.pause, self.cut_off_clients, self.jump, self.slow_disk, self.damage_running),
            *(self._split(self._random.choice(splits)), self._splits.flapping),
        ]
        if self.may_kill:
            faults += [self.kill, self.cut_power, self.kill_all, self.damage_stopped]
        return self._random.choice(faults)

    def _any_broker(self) -> int:
        return self._random.choice(self._cluster.brokers)

    def _split(self, way: Callable[[], str]) -> Callable[[], str]:
        def split() -> str:
            done = way()
            let_pass(self._random.uniform(3, 9))
            self._cluster.heal()
            return done

        return split

    def kill(self) -> str:
        return f"broker {self._away_for_a_while(self._cluster.kill)} was killed"

    def kill_all(self) -> str:
        self._cluster.cut_power(*self._cluster.brokers)
        start_all(self._cluster, [])
        return "all brokers lost power"

    def cut_power(self) -> str:
        return f"broker {self._away_for_a_while(self._cluster.cut_power)} lost power"

    def _away_for_a_while(self, end: Callable[[int], None]) -> int:
        broker = self._any_broker()
        end(broker)
        let_pass(self._random.uniform(0, 5))
        self._cluster.start(broker)
        return broker

    def pause(self) -> str:
        broker = self._any_broker()
        self._cluster.pause(broker)
        let_pass(self._random.choice([1, 4, 15, 35]))
        self._cluster.resume(broker)
        return f"broker {broker} was paused"

    def cut_off_clients(self) -> str:
        broker = self._any_broker()
        self._cluster.hosts[broker].drop(to=[CLIENTS])
        let_pass(self._random.uniform(1, 5))
        self._cluster.heal()
        return f"clients heard nothing of broker {broker}"

    def jump(self) -> str:
        broker, ahead_h = self._any_broker(), self._random.choice(JUMPS_H)
        self._cluster.hosts[broker].set_clock(ahead_h)
        let_pass(self._random.uniform(1, 10))
        self._cluster.hosts[broker].set_clock(0)
        return f"the clock of broker {broker} was {ahead_h} h ahead"

    def slow_disk(self) -> str:
        broker = self._any_broker()
        self._cluster.hosts[broker].slow_syncs(self._random.choice([50, 500, 2000]))
        let_pass(self._random.uniform(3, 10))
        self._cluster.hosts[broker].slow_syncs(0)
        return f"the disk of broker {broker} was slow"

    def damage_running(self) -> str:
        return self._damage(self._any_broker())

    def damage_stopped(self) -> str:
        broker = self._any_broker()
        self._cluster.kill(broker)
        done = self._damage(broker)
        self._cluster.start(broker)
        return done

    def _damage(self, broker: int) -> str:
        count = len(self._cluster.brokers)
        done = damage(
            self._cluster.hosts[broker].data,
            self._random,
            ["flipped"],
            0.3,
            lambda path: is_shared_out(path, broker, count),
        )
        return f"{len(done)} segments of broker {broker} were damaged"


def begin_clients(cluster: Cluster) -> ClientProcess:
    """Start native and Kafka clients on three topics.

    Returns:
        The writer whose progress is checked.
    """
    servers = cluster.log.kafka_servers
    cluster.client("keyed_clients.writer", "table-writer", topic="table", rate=20)
    cluster.client("keyed_clients.table_reader", "table-reader", topic="table", pause_s=10)
    cluster.writer("short-writer", topic="short", rate=20, size=8000)
    cluster.transactions("transactions", pause_s=0.5)
    cluster.client(
        "kafka_clients.transactions",
        "kafka-transactions",
        servers=servers,
        pause_s=0.5,
        request_timeout_ms=10_000,
    )
    cluster.client("kafka_clients.writer", "kafka-writer", servers=servers, rate=20)
    cluster.client(
        "kafka_clients.reader", "kafka-member", servers=servers, group="kafka", protocol="consumer"
    )
    cluster.client("plain_clients.watcher", "watcher", pause_s=2)
    cluster.client("plain_clients.member", "member")
    cluster.reader()
    return cluster.writer(rate=40)


@case(
    "everything",
    holds="nothing is lost, duplicated or torn, and brokers' memory does not grow",
    minutes=62,
    rounds=60,
    config={"kafka_port": 9092},
    topic={"segment_bytes": 1 << 20, "retention_ms": 3 * 3_600_000},
)
def everything(cluster: Cluster) -> None:
    """Native and Kafka clients use transactions, groups, compaction and retention. Every few seconds there is
    a kill, power cut, pause, network partition, slow disk, damaged file or clock jump. A round lasts a
    minute.
    """
    cluster.log.create_topic("table", partitions=1, replication_factor=3, config=COMPACTED)
    short = {"retention_bytes": 8 << 20, "segment_bytes": 1 << 20}
    cluster.log.create_topic("short", partitions=2, replication_factor=3, config=short)
    writer = begin_clients(cluster)
    writer.wait_for(300)
    faults, done = Faults(cluster), 0
    begin = time.monotonic()
    half, end = begin + cluster.rounds * 30, begin + cluster.rounds * 60
    with MemoryWatch(cluster) as memory:
        while time.monotonic() < end:
            if faults.may_kill and time.monotonic() > half:
                faults.may_kill = False
                memory.forget()
            cluster.say(faults.draw()())
            done += 1
            cluster.expect_progress(writer, 20, "after a fault")
            cluster.expect(cluster.is_level(), "the replicas do not become equal")
            let_pass(cluster.random.uniform(0, 5))
    for broker, samples in memory.samples.items():
        cluster.expect(growth(samples) < GROWTH_MB, f"the memory of broker {broker} grew: {samples} MB")
    most = max(map(growth, memory.samples.values()))
    cluster.remarks.append(
        f"{done} faults in {cluster.rounds} minutes; brokers' memory grew by {most:.0f} MB"
    )
    cluster.examine()
    cluster.examine("short", each_leads=False)
    examine_table(cluster, "table")
