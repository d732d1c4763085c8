"""Cases with replica moves, broker replacements and elections."""

import time
from collections.abc import Sequence

from raftlog.errors import RaftlogError
from tests.published.case import case
from tests.published.cluster import Cluster
from tests.published.publications import NATS_MEMBERS, TIGERBEETLE_LOST_DISK
from tests.published.replacement import Replacement
from tests.published.waiting import PATIENCE_S, let_pass, until

IDLE_PARTITIONS = 60
ELECTED_WITHIN_S = 10
"""The time limit for electing all leaders. On an idle machine, that takes a second or two."""


@case(
    "moves",
    published=NATS_MEMBERS,
    holds="nothing is lost",
    minutes=2,
    rounds=12,
    brokers=5,
    in_test_all=True,
)
def moves(cluster: Cluster) -> None:
    """Replicas move between five brokers, while the network is partitioned and two brokers are killed or lose
    power.
    """
    random = cluster.random
    cluster.log.create_topic("moving", partitions=2, replication_factor=3)
    writer = cluster.writer("writer0", rate=150, topic="moving")
    cluster.writer("writer1", rate=150, topic="moving")
    cluster.reader(topic="moving")
    cluster.transactions(topic="moving")
    writer.wait_for(200)

    def move() -> bool:
        return cluster.assign("moving", lambda *_: random.sample(cluster.brokers, 3), timeout=3)

    accepted = 0
    for _ in range(cluster.rounds):
        accepted += move()
        let_pass(random.uniform(0, 0.4))
        order = random.sample(cluster.brokers, 5)
        fault = random.choice(["cut", "cut and killed", "killed", "cut and moved", "without power"])
        down: Sequence[int] = ()
        if "cut" in fault:
            cluster.cut(order[:2], order[2:])
        if fault == "cut and killed":
            down = [order[0], order[2]]
        elif fault == "killed":
            down = order[:2]
        elif fault == "without power":
            cluster.cut_power(*order[:2])
            for broker in order[:2]:
                cluster.start(broker, wait=False)
        elif fault == "cut and moved":
            move()
        cluster.kill(*down)
        let_pass(random.uniform(0.5, 4))
        cluster.heal()
        for broker in down:
            cluster.start(broker, wait=False)
        cluster.expect_progress(writer, 50, f"after brokers were {fault}")
    cluster.say(f"{accepted} of {cluster.rounds} moves were accepted")
    cluster.examine("moving", each_leads=False)


@case(
    "lost-disks",
    published=TIGERBEETLE_LOST_DISK,
    holds="a new broker replaces each lost one, and nothing is lost",
    minutes=4,
    rounds=5,
    brokers=4,
)
def lost_disks(cluster: Cluster) -> None:
    """Disks are lost one after another, while other brokers are killed and paused."""
    random = cluster.random
    replacement = Replacement(cluster)
    replacement.begin()
    cluster.log.create_topic("kept", partitions=3, replication_factor=3)
    writer, _ = (
        cluster.writer(f"writer{each}", rate=150, topic="kept", partitions=3, size=400) for each in range(2)
    )
    cluster.reader(topic="kept")
    cluster.transactions(topic="kept", partitions=3)
    cluster.members(topic="kept")
    writer.wait_for(300)

    def is_replaced(broker: int) -> bool:
        try:
            described = cluster.log.describe_cluster()
            topics = [
                cluster.log.describe_topic("kept"),
                cluster.log.describe_topic("t"),
                *described.internal,
            ]
        except RaftlogError:
            return False
        partitions = [partition for topic in topics for partition in topic.partitions]
        return broker not in [each.id for each in described.brokers] and all(
            each.leader is not None and not each.lagging and broker not in each.replicas
            for each in partitions
        )

    for _ in range(cluster.rounds):
        host = random.choice([each for each, broker in replacement.broker_on.items() if broker is not None])
        lost = replacement.lose_disk(host)
        begin = time.monotonic()
        cluster.say(f"the disk of broker {lost} is lost")
        for _ in range(3):
            other = random.choice([each for each in cluster.brokers if each != host])
            if random.random() < 0.6:
                cluster.kill(other)
                let_pass(random.uniform(0.1, 1.5))
                cluster.start(other, wait=False)
            else:
                cluster.pause(other)
                let_pass(random.uniform(1, 3))
                cluster.resume(other)
            let_pass(random.uniform(0.5, 1.5))
        replaced = until(lambda lost=lost: is_replaced(lost), PATIENCE_S, every=0.5)  # type: ignore[misc]
        cluster.expect(replaced, f"broker {lost} is not replaced")
        cluster.say(f"broker {lost} is replaced after {time.monotonic() - begin:.0f} s")
        cluster.expect_progress(writer, 50, "after a disk was lost")
    cluster.examine("kept", each_leads=False)


def elect(cluster: Cluster, replicas: int) -> None:
    """Measure elections that need the vote of every running replica. Kill the largest possible minority of
    the brokers, and then kill and restart one of the remaining brokers twice.
    """
    cluster.log.create_topic("idle", partitions=IDLE_PARTITIONS, replication_factor=replicas)
    cluster.is_level("idle")

    def leaderless() -> int:
        partitions = cluster.partitions("idle")
        return sum(each.leader is None for each in partitions) if partitions else IDLE_PARTITIONS

    times = []
    for _ in range(cluster.rounds):
        *away, restarted = cluster.random.sample(cluster.brokers, 1 + (replicas - 1) // 2)
        cluster.kill(*away)
        let_pass(cluster.random.uniform(0, 1.2))
        cluster.kill(restarted)
        let_pass(cluster.random.uniform(0, 0.8))
        cluster.start(restarted, wait=False)
        let_pass(cluster.random.uniform(0.8, 2.5))
        cluster.kill(restarted)
        cluster.start(restarted)
        begin = time.monotonic()
        until(lambda: not leaderless())
        times.append(time.monotonic() - begin)
        cluster.say(f"{away} away, {restarted} killed twice: all partitions are led after {times[-1]:.1f} s")
        for broker in away:
            cluster.start(broker)
        cluster.is_level("idle")
    cluster.findings.gap_s = max(times)
    cluster.expect(max(times) < ELECTED_WITHIN_S, f"partitions had no leader for {max(times):.1f} s")


ELECTIONS = {
    "holds": "all partitions have leaders again within seconds",
    "minutes": 1.5,
    "rounds": 5,
}


@case("elections-of-three", **ELECTIONS)
def elections_of_three(cluster: Cluster) -> None:
    """60 idle partitions elect leaders while two of their three replicas are running."""
    elect(cluster, 3)


@case("elections-of-four", **ELECTIONS, brokers=4)
def elections_of_four(cluster: Cluster) -> None:
    """60 idle partitions elect leaders while three of their four replicas are running."""
    elect(cluster, 4)


@case("elections-of-five", **ELECTIONS, brokers=5)
def elections_of_five(cluster: Cluster) -> None:
    """60 idle partitions elect leaders while three of their five replicas are running."""
    elect(cluster, 5)
