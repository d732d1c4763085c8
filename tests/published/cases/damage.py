"""Cases with damaged files. Under load, all brokers are killed, some of their files are damaged, and all are
restarted.
"""

import zlib
from collections.abc import Sequence
from pathlib import Path

from tests.published.case import case
from tests.published.cluster import Cluster
from tests.published.damage import DATA, KINDS, damage, flip
from tests.published.publications import NATS_DAMAGED_DATA, NATS_DAMAGED_SNAPSHOTS, TIGERBEETLE_DAMAGE
from tests.published.waiting import until

SMALL_SEGMENTS = {"segment_bytes": 65536}
SHARES = (0.1, 0.4, 1.0)
KEPT = "nothing is lost; a broker whose identity or metadata is damaged refuses to start, the others go on"


def damage_brokers(cluster: Cluster, kinds: Sequence[str], damaged: int = 1) -> None:
    """Damage the data of ``damaged`` brokers in each round, and expect repair from the other replicas.

    Earlier rounds damage only data files. The last round may damage any file, including the broker's identity
    file, without which it cannot start.
    """
    writer = cluster.load(1500, size=1500)
    for number in range(cluster.rounds):
        is_last = number == cluster.rounds - 1
        victims = cluster.random.sample(cluster.brokers, damaged)
        cluster.kill(*cluster.brokers)
        for victim in victims:
            share = cluster.random.choice(SHARES)

            def may_be_damaged(path: Path, all_files: bool = is_last) -> bool:
                return all_files or path.suffix in DATA

            done = damage(cluster.hosts[victim].data, cluster.random, kinds, share, may_be_damaged)
            cluster.say(f"broker {victim}: {len(done)} files damaged:", ", ".join(done[:4]))
        start_all(cluster, victims if is_last else [])
        cluster.expect_progress(writer, 300, "after damage to a minority")
        cluster.expect(cluster.is_level(), "damaged replicas are not repaired")
    cluster.examine()


def start_all(cluster: Cluster, may_refuse: Sequence[int]) -> None:
    """Start all brokers.

    A broker in ``may_refuse`` may have a damaged identity, and stays down if it fails to start. Any other
    broker is restarted until it runs, as the metadata actor would do, because it may need its peers to repair
    its metadata.
    """
    for broker in cluster.brokers:
        cluster.start(broker, wait=False, watched=False)
    for broker in cluster.brokers:

        def starts(broker: int = broker) -> bool:
            return cluster.start(broker, watched=False)

        if cluster.is_ready(broker) or (broker not in may_refuse and until(starts, every=1)):
            cluster.watch(broker)
            continue
        cluster.away.add(broker)
        cluster.say(f"broker {broker} refuses:", cluster.last_words(broker))
        cluster.expect(broker in may_refuse, f"broker {broker} does not start")


@case(
    "flipped-bits",
    published=NATS_DAMAGED_DATA,
    holds=KEPT,
    minutes=2,
    rounds=3,
    topic=SMALL_SEGMENTS,
    in_test_all=True,
)
def flipped_bits(cluster: Cluster) -> None:
    """Bits are flipped in some or all files of one broker at a time."""
    damage_brokers(cluster, ["flipped"])


@case(
    "truncated-files",
    published=NATS_DAMAGED_DATA,
    holds=KEPT,
    minutes=2,
    rounds=3,
    topic=SMALL_SEGMENTS,
)
def truncated_files(cluster: Cluster) -> None:
    """Files of one broker at a time are truncated."""
    damage_brokers(cluster, ["truncated"])


@case("missing-files", holds=KEPT, minutes=2, rounds=3, topic=SMALL_SEGMENTS)
def missing_files(cluster: Cluster) -> None:
    """Some or all files of one broker at a time are deleted."""
    damage_brokers(cluster, ["missing"])


@case("swapped-files", holds=KEPT, minutes=2, rounds=3, topic=SMALL_SEGMENTS)
def swapped_files(cluster: Cluster) -> None:
    """Two files of the same kind swap names, as after a faulty repair of the file system."""
    damage_brokers(cluster, ["swapped"])


@case(
    "two-of-five-damaged",
    published=NATS_DAMAGED_SNAPSHOTS,
    holds=KEPT,
    minutes=3,
    rounds=2,
    brokers=5,
    topic=SMALL_SEGMENTS,
)
def two_of_five_damaged(cluster: Cluster) -> None:
    """Logs and snapshots on two of five brokers are bit-flipped, truncated, deleted and swapped."""
    damage_brokers(cluster, KINDS, damaged=2)


@case(
    "all-damaged",
    published=TIGERBEETLE_DAMAGE,
    holds="nothing is lost, because each entry is intact on two brokers",
    minutes=3,
    rounds=3,
    topic=SMALL_SEGMENTS,
)
def all_damaged(cluster: Cluster) -> None:
    """Bits are flipped on all three brokers. Most segments are damaged, but each on only one broker."""
    writer = cluster.load(1500, size=1500)
    for _ in range(cluster.rounds):
        cluster.kill(*cluster.brokers)
        for broker in cluster.brokers:

            def is_mine(path: Path, broker: int = broker) -> bool:
                return (
                    path.suffix == ".seg" and zlib.crc32(path.name.encode()) % len(cluster.brokers) == broker
                )

            done = damage(cluster.hosts[broker].data, cluster.random, ["flipped"], 0.8, is_mine)
            cluster.say(f"broker {broker}: {len(done)} files damaged")
        start_all(cluster, [])
        cluster.expect_progress(writer, 300, "after damage to every broker")
        cluster.expect(cluster.is_level(), "damaged replicas are not repaired")
    cluster.examine()


@case(
    "damaged-end",
    published=NATS_DAMAGED_DATA,
    holds="nothing is lost: a replica that may lack its newest records does not make others drop theirs",
    minutes=2,
    rounds=4,
)
def damaged_end(cluster: Cluster) -> None:
    """A bit is flipped in one broker's last synced write. The second broker has the same records but starts
    late, and the third was behind.
    """
    cluster.reader()
    for number in range(cluster.rounds):
        writer = cluster.writer(f"writer{number}", rate=100)
        writer.wait_for(150)
        cluster.is_level()
        whole = cluster.leader()
        damaged, behind = (whole + 1) % 3, (whole + 2) % 3
        cluster.pause(behind)
        writer.wait_for(100)
        writer.pause()
        cluster.kill(*cluster.brokers)
        journal = max((cluster.hosts[damaged].data / "journal").iterdir())
        end = len(journal.read_bytes().rstrip(b"\0"))
        position = end - cluster.random.randrange(20, 90)
        flip(journal, position, cluster.random.randrange(8))
        cluster.say(f"broker {damaged}: a bit flipped {end - position} bytes before the end of its journal")
        writer.resume()
        for broker in (damaged, behind):
            cluster.start(broker, wait=False)
        # Ignore a timeout: the damaged broker and the lagging one may be unable to commit until the third
        # starts.
        writer.wait_for(1, within=8)
        cluster.start(whole)
        cluster.expect_progress(writer, 50, "with all brokers")
        writer.stop()
    cluster.examine()
