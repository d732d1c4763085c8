"""The failures that the manual shows, brought about in a LocalCluster by the pages' ``before`` comments."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path

from waiting import until

import raftlog
from raftlog.testing import LocalCluster

FULL_DISK_FREE_BYTES = 5_000_000


def write(log: raftlog.Log, topic: str, records: int) -> None:
    """To the topic's first partition."""
    with log.producer() as producer:
        producer.send_batch(topic, [b"tea"] * records, partition=0)


def wait_until_well(log: raftlog.Log) -> None:
    until("all is well", lambda: raftlog.health(log).state == "well")


def wait_for_leaders(log: raftlog.Log, without: int) -> None:
    """Until all partitions are led by other brokers than this one."""

    def are_led() -> bool:
        topics = [*map(log.describe_topic, log.topics()), *log.describe_cluster().internal]
        return all(each.leader not in (None, without) for topic in topics for each in topic.partitions)

    until("other brokers lead", are_led)


def fill_disk(cluster: LocalCluster, broker_id: int) -> Callable[[], None]:
    """The broker's disk reports that it is full, until the returned function is called."""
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


def keep_only(cluster: LocalCluster, broker_id: int, directory: str) -> Callable[[], None]:
    """Kill all brokers, and move one's folder to the directory. The returned function undoes both."""
    brokers, folder = list(cluster._brokers), cluster._folder(broker_id)
    for each in brokers:
        cluster.kill_broker(each)
    Path(directory).mkdir()
    moved = shutil.move(folder, directory)

    def put_back() -> None:
        shutil.move(moved, folder)
        for each in brokers:
            cluster.restart_broker(each)
        cluster.log.close()  # it knows only the former ports
        wait_until_well(cluster.log)

    return put_back
