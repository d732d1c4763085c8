"""Routine administrative changes to a cluster, and major failures. Each function returns when its change is
complete.
"""

import os
import shutil
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from tests.world import power, total_loss
from tests.world.timetable import Epoch
from tests.world.world import REPLICAS, World

AHEAD_S: Final = 7200


def faults_alone(world: World, epoch: Epoch) -> None:
    """Leave the cluster unchanged, so that this phase of the run has only temporary faults."""


def smaller(world: World, epoch: Epoch) -> None:
    """Remove machines, and check that the remaining cluster immediately tolerates the failure of one more."""
    take_away(world, epoch.count)
    name = f"smaller-{world.done['smaller']}"
    with world.alone():
        other = world.hosting[-1]
        world.machines.pause(other)
        try:
            world.insist(
                "after a drain no topic can be made while one more broker is away",
                lambda: world.log.create_topic(name, replication_factor=REPLICAS, exist_ok=True),
            )
        finally:
            world.machines.resume(other)


def take_away(world: World, count: int) -> None:
    """Drain brokers as the manual describes, and stop their machines once they hold no replicas."""
    leaving = world.hosting[-count:]
    ids = [each for each in map(world.control.broker_on.get, leaving) if each is not None]

    def is_empty() -> bool:
        cluster = world.describe()
        return all(not each.replicas for each in cluster.brokers if each.id in ids)

    world.insist("brokers cannot be drained", lambda: world.log.drain(ids))
    world.demand(f"the drained brokers {ids} keep replicas", is_empty)
    with world.alone():
        world.take_away(*leaving)
        world.machines.stop(*leaving)


def larger(world: World, epoch: Epoch) -> None:
    """Add machines with empty disks, on which the controller then starts new brokers."""
    for _ in range(epoch.count):
        world.control.broker_on[world.machines.add_host().number] = None


def stop_and_start(world: World, epoch: Epoch) -> None:
    power.stop_all(world)
    power.start_all(world, "after it was stopped in order")


def power_cut(world: World, epoch: Epoch) -> None:
    power.cut_all(world)
    power.start_all(world, "after a power cut")


def lost_disk(world: World, epoch: Epoch) -> None:
    """Destroy a broker's disk. The controller replaces the broker with a new one."""
    world.demand_level("before a disk is lost")
    with world.alone():
        world.control.lose_disk(world.hosting[-1])


def lost_volumes(world: World, epoch: Epoch) -> None:
    """Delete a topic's volumes from the archive while the disks still hold all of its records.

    Local retention is then set to 0, so the brokers must upload everything again before they free their
    disks.
    """
    name = f"history-{world.done['lost volumes']}"
    config = {"segment_bytes": 65536}
    world.insist(
        "a topic cannot be made",
        lambda: world.log.create_topic(name, replication_factor=REPLICAS, config=config, exist_ok=True),
    )
    writer = world.cast.start(
        f"{name}-writer.1", "plain_clients.writer", topic=name, partitions=1, rate=50, size=4000
    )
    volumes: list[Path] = []

    def has_volumes() -> bool:
        topic_id = world.log.describe_topic(name).topic_id
        volumes[:] = sorted(world.archive.glob(f"*/volumes/{topic_id}/**/*.vol"))
        return len(volumes) > 5

    world.demand("the archive gets no volumes", has_volumes)
    writer.stop()
    for volume in volumes:
        volume.unlink()
    world.insist(
        "the settings of a topic cannot be changed",
        lambda: world.log.alter_topic(name, config={"local_retention_bytes": 0}),
    )

    def is_written_again() -> bool:
        """Return whether the brokers have uploaded the records again and freed their disks.

        Do not wait for every deleted file to reappear, because some may have been unused leftovers of a
        failed leader.
        """
        return (
            any(volumes[0].parent.glob(f"{0:016x}-*.vol"))
            and world.log.describe_topic(name).partitions[0].size_bytes < 4 * 65536
            and not any(each.archive_missing for each in world.describe().brokers)
        )

    world.demand(f"the archive does not get the volumes of {name} again", is_written_again)


def clock_of_the_store(world: World, epoch: Epoch) -> None:
    """Simulate an object store whose clock was two hours ahead and has just been corrected."""
    ahead = time.time() + AHEAD_S
    for path in world.archive.rglob("*"):
        if path.is_file():
            with suppress(FileNotFoundError):  # The file has just been deleted.
                os.utime(path, (ahead, ahead))


def archive_moved(world: World, epoch: Epoch) -> None:
    """Move the archive as the manual describes: stop the cluster, copy the folder, and start with the copy.
    The old folder is then made unreachable.
    """
    power.stop_all(world)
    old = world.archive
    world.name_archive(shutil.copytree(old, world.folder / f"archive-{world.done['archive moved']}"))
    power.start_all(world, "with a copy of its archive", moves_archive=True)
    old.rename(old.with_suffix(".left"))


def loss_of_everything(world: World, epoch: Epoch) -> None:
    """Destroy all disks, and restore the cluster from its archive, possibly on fewer machines."""
    total_loss.lose_all(world)
    total_loss.go_on(world, epoch.count)
    world.demand_topics()
    world.enter()


DO: Final[dict[str, Callable[[World, Epoch], None]]] = {
    "": faults_alone,
    "smaller": smaller,
    "larger": larger,
    "stop and start": stop_and_start,
    "power cut": power_cut,
    "lost disk": lost_disk,
    "lost volumes": lost_volumes,
    "clock of the store": clock_of_the_store,
    "archive moved": archive_moved,
    "total loss": loss_of_everything,
}
AFTER_FAULTS: Final = frozenset({"stop and start", "power cut", "archive moved", "total loss"})
"""The changes that affect the whole cluster at once. They wait for the temporary faults to end, whereas other
changes run concurrently with the faults.
"""
