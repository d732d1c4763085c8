"""Cases in which compaction removes old records while faults are injected."""

from tests.published.case import case
from tests.published.cases.damage import start_all
from tests.published.cluster import Cluster
from tests.published.damage import damage
from tests.published.table_checker import check_tables
from tests.published.waiting import let_pass, until

COMPACTED = {
    "cleanup_policy": "compact",
    "segment_bytes": 65536,
    "min_cleanable_dirty_ratio": 0.2,
    "delete_retention_ms": 2000,
}


@case(
    "compacted-topic",
    holds="the newest value of each key stays, and nothing that was replaced or deleted reappears",
    minutes=5,
    rounds=8,
    in_test_all=True,
)
def compacted_topic(cluster: Cluster) -> None:
    """A topic is compacted continuously while brokers are killed, lose power, pause or are damaged."""
    cluster.log.create_topic("table", partitions=1, replication_factor=3, config=COMPACTED)
    writers = [cluster.client("keyed_clients.writer", f"writer{each}", topic="table") for each in range(2)]
    cluster.client("keyed_clients.table_reader", "reader", topic="table")
    writers[0].wait_for(2000)
    for number in range(cluster.rounds):
        broker = cluster.leader(0, "table") if number % 2 else cluster.random.choice(cluster.brokers)
        fault = ("killed", "without power", "paused", "damaged")[number % 4]
        cluster.say(f"broker {broker} is {fault}")
        if fault == "killed":
            cluster.restart(broker)
        elif fault == "without power":
            cluster.cut_power(broker)
            cluster.start(broker)
        elif fault == "paused":
            cluster.pause(broker)
            let_pass(5)
            cluster.resume(broker)
        else:
            cluster.kill(*cluster.brokers)
            done = damage(
                cluster.hosts[broker].data,
                cluster.random,
                ["flipped", "truncated", "missing"],
                0.5,
                lambda path: path.suffix in (".vol", ".seg"),
            )
            cluster.say(f"{len(done)} files are damaged: {', '.join(done[:4])}")
            start_all(cluster, [])
        cluster.expect_progress(writers[0], 500, f"after a broker was {fault}")
        cluster.expect(cluster.is_level("table"), "the replicas do not become equal")
        before = removed(cluster, "table")
        compacted = until(lambda before=before: removed(cluster, "table") > before)  # type: ignore[misc]
        cluster.expect(compacted, f"nothing is compacted after a broker was {fault}")
        # Wait for a random time, so that the next fault can hit any stage of a compaction.
        let_pass(cluster.random.uniform(0, 8))
    examine_table(cluster, "table")


def removed(cluster: Cluster, topic: str) -> int:
    """Return the number of records that compaction has removed."""
    return sum(each.committed - each.start_offset - each.records for each in cluster.partitions(topic))


def examine_table(cluster: Cluster, topic: str) -> None:
    """Make each broker the leader of a compacted topic in turn, and compare its data with what was sent."""
    cluster.settle(topic)
    for broker in cluster.brokers:
        cluster.expect(cluster.lead(broker, topic), f"broker {broker} does not come to lead {topic}")
        reader = cluster.client("keyed_clients.last_reader", f"last-{topic}-{broker}", topic=topic)
        cluster.expect(reader.wait_for(1, "table"), f"{topic} cannot be read from broker {broker}")
    found = check_tables(cluster.events(), topic)
    left = sum(each.records for each in cluster.partitions(topic))
    cluster.expect(left < found.acknowledged, "nothing was compacted")
    cluster.remarks.append(f"{left:,} of {found.acknowledged:,} records left by compaction")
    cluster.findings.add_all(found)
