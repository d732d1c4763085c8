"""Cases with network partitions and delayed messages."""

import time

from tests.published.case import case
from tests.published.cluster import Cluster
from tests.published.host import CLIENTS
from tests.published.publications import BUFSTREAM_TRANSACTIONS, RABBITMQ_SPLITS, REDPANDA_IDEMPOTENCE
from tests.published.waiting import let_pass


class Splits:
    """Kinds of network partition. Each public method creates one and returns its description."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster

    def _shuffled(self) -> list[int]:
        return self._cluster.random.sample(self._cluster.brokers, len(self._cluster.brokers))

    def _others(self, broker: int) -> list[int]:
        return [each for each in self._shuffled() if each != broker]

    def leader_sends_nothing(self) -> str:
        leader = self._cluster.leader()
        for other in self._others(leader):
            self._cluster.deafen(other, [leader])
        return f"what leader {leader} sends is lost"

    def leader_hears_nothing(self) -> str:
        leader = self._cluster.leader()
        self._cluster.deafen(leader, self._others(leader))
        return f"what is sent to leader {leader} is lost"

    def bridge(self) -> str:
        order = self._shuffled()
        middle = len(order) // 2
        self._cluster.cut(order[:middle], order[middle + 1 :])
        return f"{order[:middle]} and {order[middle + 1 :]} reach each other only by way of {order[middle]}"

    def leader_in_the_minority(self) -> str:
        leader = self._cluster.leader()
        order = [leader, *self._others(leader)]
        size = (len(order) - 1) // 2
        self._cluster.cut(order[:size], order[size:])
        return f"{order[:size]} and {order[size:]} do not reach each other"

    def ring(self) -> str:
        order = self._shuffled()
        for sender, receiver in zip(order, [*order[1:], order[0]], strict=True):
            self._cluster.deafen(receiver, [sender])
        return f"each does not reach the next one of {order}"

    def flapping(self) -> str:
        for _ in range(12):
            order = self._shuffled()
            middle = len(order) // 2
            self._cluster.cut(order[:middle], order[middle:])
            let_pass(self._cluster.random.uniform(0.2, 1.2))
            self._cluster.heal()
            let_pass(self._cluster.random.uniform(0.05, 0.6))
        return "it was split twelve times for a moment"


def split(cluster: Cluster) -> None:
    """Inject one network partition after another, while writers, transactions and a group run."""
    cluster.writer("writer1", rate=150)
    writer = cluster.load(members=1)
    splits = Splits(cluster)
    ways = [
        splits.leader_sends_nothing,
        splits.leader_hears_nothing,
        splits.bridge,
        splits.leader_in_the_minority,
        splits.ring,
        splits.flapping,
    ]
    for number in range(cluster.rounds):
        before = writer.count()
        cluster.say(ways[number % len(ways)]())
        let_pass(cluster.random.uniform(5, 9))
        during = writer.count() - before
        cluster.heal()
        cluster.say(f"{during} records were acknowledged meanwhile")
        cluster.expect_progress(writer, 100, "after the network has healed")
    cluster.examine()


@case(
    "splits-of-three",
    published=RABBITMQ_SPLITS,
    holds="nothing is lost; a minority acknowledges nothing",
    minutes=2.5,
    rounds=9,
    in_test_all=True,
)
def splits_of_three(cluster: Cluster) -> None:
    """The network between three brokers is partitioned: one-way losses, a bridge, halves, a ring with missing
    links, and flapping.
    """
    split(cluster)


@case(
    "splits-of-five",
    published=RABBITMQ_SPLITS,
    holds="nothing is lost; a minority acknowledges nothing",
    minutes=3,
    rounds=9,
    brokers=5,
)
def splits_of_five(cluster: Cluster) -> None:
    """The network between five brokers is partitioned in the same ways as that between three."""
    split(cluster)


def cut_off_clients(cluster: Cluster) -> None:
    """Repeatedly cut the network between clients and brokers for a moment, sometimes in one direction only.

    TCP then delivers requests late, after the client has already retried them on another broker.
    """
    cluster.reader()
    cluster.writer(rate=100).wait_for(200)
    end = time.monotonic() + 15 * cluster.rounds
    while time.monotonic() < end:
        for broker in cluster.random.sample(cluster.brokers, cluster.random.choice([1, 1, 2, 3])):
            ways = cluster.random.choice([["from_"], ["to"], ["to"], ["from_", "to"]])
            cluster.hosts[broker].drop(**{way: [CLIENTS] for way in ways})
        let_pass(cluster.random.uniform(0.3, 3.5))
        cluster.heal()
        let_pass(cluster.random.uniform(0.05, 1.5))
    cluster.examine()


@case(
    "late-ends",
    published=BUFSTREAM_TRANSACTIONS,
    holds="a late request ends no other transaction: none is torn, lost, or visible after an abort",
    minutes=1.5,
    rounds=5,
)
def late_ends(cluster: Cluster) -> None:
    """Requests that end transactions are delayed, and arrive after the client has retried them."""
    for number in range(2):
        cluster.transactions(f"transactions{number}", pause_s=0.005)
    cut_off_clients(cluster)


@case(
    "late-ends-of-kafka-clients",
    published=BUFSTREAM_TRANSACTIONS,
    holds="a late request ends no other transaction, as far as Kafka's protocol allows",
    minutes=1.5,
    rounds=5,
    config={"kafka_port": 9092},
)
def late_ends_of_kafka_clients(cluster: Cluster) -> None:
    """Requests that end librdkafka's transactions are delayed beyond its timeout of one second."""
    servers = cluster.log.kafka_servers
    for number in range(2):
        cluster.client("kafka_clients.transactions", f"transactions{number}", servers=servers)
    cut_off_clients(cluster)


@case(
    "idempotent-kafka-producers",
    published=REDPANDA_IDEMPOTENCE,
    holds="nothing is duplicated, lost or reordered",
    minutes=1.5,
    rounds=9,
    config={"kafka_port": 9092},
    in_test_all=True,
)
def idempotent_kafka_producers(cluster: Cluster) -> None:
    """Two librdkafka producers write while leaders are killed, paused and cut off from clients."""
    writers = [
        cluster.client("kafka_clients.writer", f"writer{number}", servers=cluster.log.kafka_servers)
        for number in range(2)
    ]
    cluster.reader()
    writers[0].wait_for(300)
    for number in range(cluster.rounds):
        leader = cluster.leader(number % 2)
        if number % 3 == 0:
            cluster.kill(leader)
            let_pass(cluster.random.uniform(0, 1))
            cluster.start(leader, wait=False)
        elif number % 3 == 1:
            cluster.pause(leader)
            let_pass(cluster.random.uniform(1, 4))
            cluster.resume(leader)
        else:
            cluster.hosts[leader].drop(to=[CLIENTS])
            let_pass(cluster.random.uniform(2, 5))
            cluster.heal()
        cluster.expect_progress(writers[0], 100, "after a fault of a leader")
    cluster.examine()
