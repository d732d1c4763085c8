"""Cases in which wall clocks jump. The data that can expire is only minutes old, and must be kept."""

from tests.published.case import case
from tests.published.client_process import ClientProcess
from tests.published.cluster import Cluster
from tests.published.publications import ETCD_CLOCKS
from tests.published.waiting import let_pass

HOUR_MS = 3_600_000
SHORT = {"retention_ms": HOUR_MS, "segment_bytes": 65536, "segment_ms": 60_000}
WEEK = {"retention_ms": 7 * 24 * HOUR_MS, "segment_bytes": 65536}
JUMPS_H = (6, -6, 0, 30, -48, 0, 9 * 24, 0)
"""The successive clock offsets, in hours."""
KEPT = "records and groups' positions that are minutes old stay, whoever leads next"


def write_and_rest(cluster: Cluster) -> ClientProcess:
    """Start a writer and a reader, and leave a group with committed offsets but no members. Return the
    writer.
    """
    writer = cluster.writer(rate=150, size=1000)
    cluster.reader()
    cluster.client("plain_clients.watcher", "watcher", group="resting")
    member = cluster.client("plain_clients.member", "member", group="resting")
    writer.wait_for(1500)
    member.stop()
    return writer


def change_leaders(cluster: Cluster) -> None:
    """Make each broker the leader in turn and then restart each, so that each applies retention by its own
    clock.
    """
    for broker in cluster.brokers:
        cluster.lead(broker)
        let_pass(8)
    for broker in cluster.brokers:
        cluster.restart(broker)
    let_pass(5)
    cluster.say("the log begins at", [each.start_offset for each in cluster.partitions()])


@case(
    "clock-jumps",
    published=ETCD_CLOCKS,
    holds=KEPT,
    minutes=2.5,
    rounds=8,
    topic=SHORT,
)
def clock_jumps(cluster: Cluster) -> None:
    """Leaders' clocks jump forwards and backwards by hours and days, and leadership moves. Retention is one
    hour.
    """
    writer = cluster.load(500, members=1, size=1000)
    for number in range(cluster.rounds):
        jump_h = JUMPS_H[number % len(JUMPS_H)]
        leader = cluster.leader()
        cluster.hosts[leader].set_clock(jump_h)
        cluster.say(f"the clock of leader {leader} is {jump_h} h ahead")
        cluster.expect_progress(writer, 300, "after a clock has jumped")
        let_pass(4)
        other = (leader + 1) % 3
        if jump_h in (6, -48):
            cluster.hosts[other].set_clock(jump_h)
            cluster.restart(other)
        cluster.lead(other)
    cluster.examine()


@case(
    "clock-ahead-for-a-moment",
    holds=KEPT,
    minutes=2,
    topic=SHORT,
)
def clock_ahead_for_a_moment(cluster: Cluster) -> None:
    """One leader's clock is six hours ahead for ten seconds. Retention is one hour."""
    write_and_rest(cluster)
    for _ in range(cluster.rounds):
        leader = cluster.leader()
        cluster.hosts[leader].set_clock(6)
        let_pass(10)
        cluster.hosts[leader].set_clock(0)
        let_pass(5)
        change_leaders(cluster)
    cluster.examine()


@case(
    "clocks-set-right",
    holds=KEPT,
    minutes=2,
    topic=WEEK,
    clock_h=-400 * 24,
)
def clocks_set_right(cluster: Cluster) -> None:
    """All clocks are 400 days behind and are then corrected, as on machines without a clock battery. Records
    and committed offsets expire after a week.
    """
    write_and_rest(cluster)
    for host in cluster.hosts:
        host.set_clock(0)
    let_pass(10)
    change_leaders(cluster)
    cluster.examine()
