"""Cases with power cuts and failed file systems."""

import shutil

from tests.published.case import case
from tests.published.cluster import Cluster
from tests.published.publications import NATS_ALL_LOSE_POWER, NATS_ONE_LOSES_POWER
from tests.published.waiting import let_pass

SYNCED = {"flush": "commit"}
LAZILY_SYNCED = {"flush": "interval", "flush_interval_ms": 3000}


def cut_and_pause(cluster: Cluster, reboot: bool = True) -> None:
    """Cut the power of a broker that has just helped to commit records, so that it loses its unsynced data.

    The rest of that majority is then paused, which leaves the restarted broker to form a majority with the
    brokers that were behind.
    """
    writer = cluster.load()
    count = len(cluster.brokers)
    for number in range(cluster.rounds):
        order = [(number + each) % count for each in cluster.brokers]
        behind, victim, ahead = order[: count // 2], order[count // 2], order[count // 2 + 1 :]
        cluster.pause(*behind)
        cluster.expect_progress(writer, 200, f"by the majority {[victim, *ahead]}")
        cluster.cut_power(victim, reboot=reboot)
        cluster.pause(*ahead)
        cluster.resume(*behind)
        cluster.start(victim, wait=False)
        # A timeout is not a failure: the running brokers may lack entries that only the paused ones have.
        goes_on = writer.wait_for(100, within=12)
        cluster.say(f"broker {victim} lost power; with {behind} it {'goes on' if goes_on else 'waits'}")
        cluster.resume(*ahead)
        cluster.expect_progress(writer, 200, "with all brokers")
        cluster.is_level()
    cluster.examine()


@case(
    "power-cut",
    published=NATS_ONE_LOSES_POWER,
    holds="nothing is lost",
    minutes=2,
    rounds=4,
    topic=SYNCED,
    in_test_all=True,
)
def power_cut(cluster: Cluster) -> None:
    """One of three brokers loses power, and then forms a majority with a broker that was behind."""
    cut_and_pause(cluster)


@case(
    "power-cut-lazily-synced",
    published=NATS_ONE_LOSES_POWER,
    holds="nothing is lost; a majority that may have lost records elects no leader",
    minutes=2,
    rounds=3,
    brokers=5,
    topic=LAZILY_SYNCED,
)
def power_cut_lazily_synced(cluster: Cluster) -> None:
    """With `flush="interval"`, one of five brokers loses power, and then forms a majority with brokers that
    were behind.
    """
    cut_and_pause(cluster)


@case(
    "disk-lost-writes",
    published=NATS_ONE_LOSES_POWER,
    holds="nothing is lost",
    minutes=2,
    rounds=3,
    brokers=5,
    topic=LAZILY_SYNCED,
)
def disk_lost_writes(cluster: Cluster) -> None:
    """With `flush="interval"`, the file system of one of five brokers loses its unsynced writes without a
    reboot.
    """
    cut_and_pause(cluster, reboot=False)


@case(
    "restored-copy",
    holds="a broker rejects an older copy of its data, and the others continue",
    minutes=1,
)
def restored_copy(cluster: Cluster) -> None:
    """A broker is killed, and restarted on a copy of its data that is some seconds old. It could form a
    majority with a broker that was behind.
    """
    writer = cluster.writer(rate=150)
    cluster.reader()
    writer.wait_for(300)
    behind, restored, ahead = cluster.brokers
    data = cluster.hosts[restored].data
    copy = data.with_name("copy")
    cluster.kill(restored)
    shutil.copytree(data, copy)
    cluster.start(restored)
    cluster.is_level()
    cluster.pause(behind)
    cluster.expect_progress(writer, 300, "by the majority")
    cluster.kill(restored)
    shutil.rmtree(data)
    copy.rename(data)
    cluster.pause(ahead)
    cluster.resume(behind)
    cluster.expect(not cluster.start(restored, watched=False), "the broker takes the older copy")
    cluster.say("the broker:", cluster.last_words(restored))
    cluster.away.add(restored)
    cluster.resume(ahead)
    cluster.expect_progress(writer, 300, "with the two others")
    cluster.examine()


def die_slowly(cluster: Cluster) -> None:
    """Shut down a broker's file system, as ext4 and XFS do after an I/O error, and later remount it. The
    broker keeps running for some seconds, and may notice the failure.
    """
    writer = cluster.writer(rate=150)
    cluster.reader()
    writer.wait_for(300)
    for number in range(cluster.rounds):
        behind, victim, ahead = ((number + each) % 3 for each in range(3))
        cluster.pause(behind)
        let_pass(2.5)
        cluster.expect_progress(writer, 300, "by the majority")
        cluster.leave_alone(victim)
        cluster.hosts[victim].disk.shut_down()
        cluster.pause(ahead)
        let_pass(4)
        cluster.say(
            f"broker {victim}, file system down:", "runs" if cluster.runs(victim) else "has ended itself"
        )
        cluster.kill(victim)
        cluster.remount(victim)
        cluster.start(victim, wait=False)
        cluster.resume(behind)
        # Ignore a timeout: the two running brokers may lack entries that only the paused one has.
        writer.wait_for(100, within=6)
        cluster.resume(ahead)
        cluster.expect_progress(writer, 300, "with all brokers")
        cluster.is_level()
    cluster.examine()


@case(
    "dead-file-system",
    published=NATS_ONE_LOSES_POWER,
    holds="nothing is lost",
    minutes=2,
    rounds=3,
    topic=SYNCED,
)
def dead_file_system(cluster: Cluster) -> None:
    """The file system of a running broker shuts down."""
    die_slowly(cluster)


@case(
    "dead-file-system-lazily-synced",
    published=NATS_ONE_LOSES_POWER,
    holds="nothing is lost",
    minutes=2,
    rounds=3,
    topic=LAZILY_SYNCED,
)
def dead_file_system_lazily_synced(cluster: Cluster) -> None:
    """With `flush="interval"`, the file system of a running broker shuts down."""
    die_slowly(cluster)


@case(
    "all-lose-power",
    published=NATS_ALL_LOSE_POWER,
    holds="nothing is lost, and committed offsets never decrease",
    minutes=3,
    rounds=20,
    topic=SYNCED,
)
def all_lose_power(cluster: Cluster) -> None:
    """All brokers repeatedly go down at once, alternately by a kill and by a power cut."""
    writer = cluster.load(members=1, delivery_timeout_ms=100_000)
    for number in range(cluster.rounds):
        let_pass(cluster.random.uniform(0, 1.5))
        if number % 2:
            cluster.cut_power(*cluster.brokers)
        else:
            cluster.kill(*cluster.brokers)
        for broker in cluster.random.sample(cluster.brokers, 3):
            cluster.start(broker, wait=False)
        cluster.expect_progress(writer, 50, "after all brokers were restarted")
    cluster.examine()
