"""Cases in which a disk corrupts data while its broker is running."""

import zlib
from pathlib import Path

from tests.published.case import case
from tests.published.cases.damage import SMALL_SEGMENTS
from tests.published.cluster import Cluster
from tests.published.damage import damage
from tests.published.publications import NATS_DAMAGED_DATA


def is_shared_out(path: Path, broker: int, brokers: int) -> bool:
    """Return whether this segment may be damaged on this broker.

    Each segment is assigned to one broker, so that the other copies stay intact. The newest segment is
    excluded, because damage to unsynced data cannot be distinguished from an interrupted write.
    """
    if path.suffix != ".seg" or path == max(path.parent.glob("*.seg")):
        return False
    return zlib.crc32(path.name.encode()) % brokers == broker


@case(
    "damage-while-running",
    published=NATS_DAMAGED_DATA,
    holds="no reader gets a wrong record or misses one, and the damage is repaired",
    minutes=2,
    rounds=6,
    topic=SMALL_SEGMENTS,
)
def damage_while_running(cluster: Cluster) -> None:
    """Bits are flipped in a running leader's segments, while consumers read them from the start."""
    writer = cluster.load(1500, size=1500)
    for number in range(cluster.rounds):
        leader = cluster.leader()
        done = damage(
            cluster.hosts[leader].data,
            cluster.random,
            ["flipped"],
            0.8,
            lambda path, leader=leader: is_shared_out(path, leader, len(cluster.brokers)),  # type: ignore[misc]
        )
        cluster.say(f"{len(done)} segments of leader {leader} are damaged")
        reader = cluster.reader(f"reader{number}")
        cluster.expect(reader.wait_for(10, "read"), "damaged records cannot be read")
        cluster.expect_progress(writer, 300, "after damage to a leader")
        if number % 2:
            cluster.restart(leader)
        cluster.lead((leader + 1) % len(cluster.brokers))
    cluster.examine()
