"""Functions that reproduce the manual's example failures in a LocalCluster.

The pages call them from their ``<!-- before: … -->`` comments.
"""

import shutil
from collections.abc import Callable
from pathlib import Path

from waiting import until

import raftlog
from raftlog.testing import LocalCluster

FULL_DISK_FREE_BYTES = 5_000_000


def write(log: raftlog.Log, topic: str, records: int) -> None:
    """Write records to the topic's first partition."""
    with log.producer() as producer:
        producer.send_batch(topic, [b"tea"] * records, partition=0)


def wait_until_well(log: raftlog.Log) -> None:
    until("all is well", lambda: raftlog.health(log).state == "well")


def wait_for_leaders(log: raftlog.Log, without: int) -> None:
    """Wait until every partition has a leader other than the broker ``without``."""

    def are_led() -> bool:
        topics = [*map(log.describe_topic, log.topics()), *log.describe_cluster().internal]
        return all(each.leader not in (None, without) for topic in topics for each in topic.partitions)

    until("other brokers lead", are_led)


def fill_disk(cluster: LocalCluster, broker_id: int) -> Callable[[], None]:
    """Make a broker's disk report that it is full, and return a function that undoes this."""
    disk = cluster._brokers[broker_id].store._disk

    async def free_bytes() -> int:
        return FULL_DISK_FREE_BYTES

    def make_room() -> None:
        del disk.free_bytes
        wait_until_well(cluster.log)

    disk.free_bytes = free_bytes
    until("it notices", lambda: any(each.storage_fault for each in cluster.log.describe_cluster().brokers))
    wait_for_leaders(cluster.log, without=broker_id)
    return make_room


def keep_only(cluster: LocalCluster, broker_id: int, directory: str) -> None:
    """Kill all brokers, and move one broker's folder to the directory."""
    folder = cluster._folder(broker_id)
    for each in list(cluster._brokers):
        cluster.kill_broker(each)
    Path(directory).mkdir()
    shutil.move(folder, directory)
